"""Injects the faults of a plan at their times until it is stopped. Each injection has its own random stream."""

from collections.abc import Callable, Mapping
from functools import partial
from random import Random

from tests.simulation.faults import Fault
from tests.simulation.plan import Injection, Plan
from tests.simulation.timeline import Timeline
from tests.simulation.trace import Trace

type Injector = Callable[[Random], None]
"""Injects a fault of one class, and counts it in the trace if it had an effect."""


class Nemesis:
    """Schedules the injections of a plan. `injectors` must have an entry for each class in the plan."""

    def __init__(self, plan: Plan, timeline: Timeline, trace: Trace, injectors: Mapping[Fault, Injector]) -> None:
        self.active = True
        self._plan = plan
        self._trace = trace
        self._injectors = injectors
        for injection in plan.injections:
            timeline.at(injection.at_s, partial(self._inject, injection))

    def stop(self) -> None:
        """Cancel all remaining injections."""
        self.active = False

    def _inject(self, injection: Injection) -> None:
        if self.active:
            self._trace.injection(injection.number, injection.fault)
            random = self._plan.random(f"strike {injection.number}")  # Renaming this stream changes every seed.
            self._injectors[injection.fault](random)
