"""The interface of a tier. Campaigns, the shrinker, diagrams and seeded bugs depend only on this interface."""

import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from tests.simulation.faults import Fault
from tests.simulation.plan import Plan
from tests.simulation.recorder import Recorder
from tests.simulation.timeline import Timeline
from tests.simulation.trace import Trace
from tests.simulation.violation import Violation

CRASH = "assertion"
"""The name that replaces the invariant when a run fails with an exception."""


@dataclass(frozen=True, slots=True)
class Failure:
    """The reason why a run failed."""

    invariant: str
    detail: str
    last_events: tuple[str, ...]
    at: float | None = None
    """The time of the violation, if it was earlier than the end of the run."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run. `simulated_s` is in virtual seconds."""

    plan: Plan
    digest: str
    events: int
    simulated_s: float
    counts: Counter[str]
    failure: Failure | None


class Tier[PlanT: Plan](Protocol):
    """A system under test. A run depends only on its plan, and a plan only on its seed and `always`."""

    @property
    def name(self) -> str:
        """The tier's name on the command line."""

    @property
    def faults(self) -> frozenset[Fault]:
        """All fault classes that a plan can contain."""

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> PlanT:
        """Return the plan of a seed, with a random subset of the fault classes plus those in `always`."""

    def run(self, plan: PlanT, recorder: Recorder | None = None) -> Outcome:
        """Run a drawn or shrunk plan. A violation is reported in the outcome, and is never raised."""


def conclude(plan: Plan, timeline: Timeline, trace: Trace, live: Callable[[], None]) -> Outcome:
    """Call `live()` and return its outcome. An exception in the code under test also counts as a failure."""
    failure = None
    try:
        live()
    except Violation as violation:
        failure = Failure(violation.invariant, violation.detail, tuple(trace.last), violation.at)
    except Exception:
        failure = Failure(CRASH, traceback.format_exc(), tuple(trace.last))
    return Outcome(plan, trace.digest, trace.events, timeline.now, trace.counts, failure)
