"""The interface through which a terminal or a space-time diagram observes a run.

A recorder receives only host numbers (of replicas, nodes and clients), virtual times, and objects to format as text.
"""

from collections.abc import Callable, Iterable
from enum import Enum

Link = tuple[int, int]
"""A pair (source, target)."""


class State(Enum):
    """A temporary state of a host."""

    DOWN = "down"
    PAUSED = "paused"
    LEADS = "leads"


class Recorder:
    """A base class that ignores all events. In each method, `now` is the time of the call."""

    def event(self, now: float, text: str) -> None:
        """Record an event that is part of the event hash."""

    def message(self, now: float, source: int, target: int, arrives: float | None, what: object) -> None:
        """Record a message that arrives at `arrives`, or is lost. Its kind is the first word of its text."""

    def state(self, now: float, host: int, state: State, holds: bool) -> None:
        """Record that a host enters or leaves a state. Repeated calls count once, and `DOWN` ends all other states."""

    def blocked(self, now: float, links: Iterable[Link], holds: bool) -> None:
        """Record that a block of these links begins or ends. Blocks may overlap."""

    def injected(self, now: float, number: int, fault: str) -> None:
        """Record that a fault of the plan is injected."""


class Echo(Recorder):
    """Writes each event as a line."""

    def __init__(self, write: Callable[[str], object]) -> None:
        self._write = write

    def event(self, now: float, text: str) -> None:
        self._write(f"{now:.6f} {text}\n")
