"""The report of a call whose result contradicts the order in which the store applied its commands."""

from dataclasses import dataclass
from typing import Any

from ostraka.checking._calls import Outcome
from ostraka.checking._picture import picture
from tests.rigs.witness._observation import Observation

TEXT_CHARACTERS = 90
"""The length at which a request or result is truncated in the text of a `WitnessViolation`."""


@dataclass(frozen=True, slots=True)
class WitnessViolation:
    """A recorded client call, `culprit`, that contradicts the order in which the store applied its writes.

    `str(violation)` is a readable report.
    """

    culprit: Observation[Any, Any]
    reason: str
    involved: tuple[Observation[Any, Any], ...]
    """The offending call and the other calls that `reason` refers to, in the order in which they started."""
    rule: int
    """The number of the violated rule, as listed in `tests.rigs.witness._check`."""

    def __str__(self) -> str:
        rows = picture(((describe(call), call) for call in self.involved), self.culprit)
        return "\n  ".join([describe(self.culprit), self.reason, *rows])


def describe(observation: Observation[Any, Any]) -> str:
    """Return a one-line summary of a recorded call: its client, its request, and its result or outcome."""
    ended = brief(observation.answer) if observation.outcome is Outcome.OK else observation.outcome.value
    stale = " (may be stale)" if observation.stale else ""
    return f"p{observation.process} {brief(observation.request)}{stale} -> {ended}"


def brief(value: object) -> str:
    """Return `repr(value)`, truncated to `TEXT_CHARACTERS` characters."""
    text = repr(value)
    return text if len(text) <= TEXT_CHARACTERS else text[:TEXT_CHARACTERS] + "..."
