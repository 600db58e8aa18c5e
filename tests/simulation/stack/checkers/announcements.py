"""G1 and G3: the components of a group announce all their work and their deadlines (`shard/DESIGN.md`).

Under load, another request soon causes the step that a component has failed to ask for, so a missing announcement
would rarely violate any other invariant.
"""

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

from ostraka_server.replica.driver.schedule import Schedule
from ostraka_server.replica.shard.group import Group
from tests.simulation.violation import Violation


def check_announced(node: str, group: Group) -> None:
    """Check that the duties which a group's steps leave out have neither work nor a deadline."""
    for duty in group.calls.agenda.duties:
        if duty.is_announced:
            continue
        if duty.has_work():
            raise Violation("G1", f"{node}, group {group.id}: {duty.name} has work that was not announced")
        if duty.deadline is not None and duty.deadline() < inf:
            raise Violation("G1", f"{node}, group {group.id}: {duty.name} has a deadline that was not announced")


def watch_deadlines(node: str, schedule: Schedule) -> None:
    """Check each group that reaches its deadline without having been woken."""
    watched: Any = schedule
    watched.start_iteration = partial(_checking_due, schedule.start_iteration, node, schedule)
    watched.due_and_idle = partial(_checking_due, schedule.due_and_idle, node, schedule)


def _checking_due(select: Callable[[float], list[Group]], node: str, schedule: Schedule, now: float) -> list[Group]:
    awake = schedule.awake
    groups = select(now)
    for group in groups:
        if group not in awake:
            check_announced(node, group)
            if (deadline := group.stepper.deadline) < (known := schedule._deadlines[group]):
                raise Violation(
                    "G3", f"{node}, group {group.id}: the deadline is {deadline}, but the driver has {known}"
                )
    return groups
