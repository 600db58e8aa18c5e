"""Makes a node behave like an older release, which rejects entries and stores above its feature level.

The first release announces no levels, and ignores those of its peers. It neither sends nor reads the hints about disks,
distances and copies. Any other release differs from today's code only in its level, in that it never runs ahead of its
log, and in how its coordinator orders the stages of a transaction.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import Any

from ostraka.clock import next_turn
from ostraka_server.calls.call import Call
from ostraka_server.coordination.txn.attempt import AttemptRun, is_wide
from ostraka_server.driver.driver import SLOW_DISK_S, Driver
from ostraka_server.levels import Level
from ostraka_server.node.node import Node
from ostraka_server.peers.admission.member_levels import SupportedLevel
from ostraka_server.shard.group import Group
from ostraka_server.values import Entry
from ostraka_server.wire.entry_pb2 import Entry as Payload
from ostraka_server.wire.replica_pb2 import Hello
from tests.simulation.violation import Violation

_FIELDS = ("feature_level", "cluster_level", "asked_level")
_HINTS = ("sync_us", "has_slow_disk", "round_trip_us", "manual_targets")
_COPY_HINTS = ("log_needed_from", "snapshot_source", "supports_copies")


def imitate(node: Node, level: int) -> None:
    """Make a node that has not started yet support no higher level than this."""
    if level == Level.FIRST:
        silence(node)
        return

    handshake: Any = node.handshake
    handshake.levels.known[node.config.node] = SupportedLevel(level, 0.0)
    create_hello = handshake.hello

    def hello() -> Hello:
        message: Hello = create_hello()
        message.feature_level = level
        return message

    handshake.hello = hello


def silence(node: Node) -> None:
    """Remove the feature levels and the newer hints from the messages of a node that has not started yet."""
    handshake: Any = node.handshake
    handshake.levels.known[node.config.node] = SupportedLevel(Level.FIRST, 0.0)
    create_hello, on_hello = handshake.hello, handshake.on_hello
    handshake.hello = lambda: _without_levels(create_hello())
    handshake.on_hello = lambda hello: on_hello(_without_levels(_copy(hello)))
    node.board.listeners.append(_remove_hints)  # A node posts its own notices before it sends them.


def forbid_higher_levels(node: str, groups: Mapping[int, Group], supported: int) -> None:
    """Raise `Violation` if the node's stores, or any entry that it applies from now on, have a higher level."""
    for group in groups.values():
        if group.machine.level > supported:
            raise _reached(node, group, group.machine.level, supported)
        followed: Any = group
        followed.applier._apply = partial(_applied, followed.applier._apply, node, group, supported)


def wait_for_own_syncs(driver: Driver) -> None:
    """Make a driver treat a late sync like any other until it falls silent, as the releases before 0.9 do."""
    older: Any = driver
    schedule = driver._schedule

    async def wait(working: asyncio.Future[Any], *iteration: object) -> None:
        silent_from = driver.disk_busy_since + SLOW_DISK_S
        while not working.done():
            now = driver._clock.now()
            if schedule.has_work and now < silent_from:
                driver._step_consensus(now)
            if driver._step_scans():
                await next_turn()
            else:
                await schedule.sleep(schedule.next_consensus_deadline if now < silent_from else inf)

    older._wait_for_late_disk = wait


def coordinate_like_release_0_8(coordinator: Any) -> None:
    """Make narrow transactions stage their shards in descending order, and wait twice before they get a priority."""
    run_attempt = coordinator._run
    waiting_attempts = Counter[Call]()

    def run_in_order(call: Call, run: Any, anchor: Group) -> Any:
        if isinstance(run, AttemptRun) and run._waits and not is_wide(run._plan):
            in_order: Any = run
            in_order._rounds = lambda: [[index] for index in reversed(run._plan.participants)]
            waiting_attempts[call] += 1
            if waiting_attempts[call] <= 2:
                run.attempt.priority_ms = 0
        return run_attempt(call, run, anchor)

    coordinator._run = run_in_order


def remove_copy_hints(sender: int, notices: Any) -> None:
    """As a listener of a node's notice board, hide the hints about snapshots that releases before 0.7 lack."""
    for notice in notices.replicas:
        for field in _COPY_HINTS:
            notice.ClearField(field)


def _remove_hints(sender: int, notices: Any) -> None:
    remove_copy_hints(sender, notices)
    for field in _HINTS:
        notices.ClearField(field)


def _without_levels(hello: Hello) -> Hello:
    """Clear the feature levels in a message, and return it."""
    for field in _FIELDS:
        hello.ClearField(field)  # type: ignore[arg-type]
    return hello


def _copy(hello: Hello) -> Hello:
    copy = Hello()
    copy.CopyFrom(hello)
    return copy


def _applied(apply: Callable[[Entry], None], node: str, group: Group, supported: int, entry: Entry) -> None:
    level = max(Payload.FromString(entry.payload).format, group.machine.level)
    if level > supported:
        raise _reached(node, group, level, supported)
    apply(entry)


def _reached(node: str, group: Group, level: int, supported: int) -> Violation:
    return Violation(
        "Level", f"{node}, which supports only level {supported}, encounters level {level} in group {group.id}"
    )
