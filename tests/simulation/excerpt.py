"""The options that select a part of a drawn plan. Together with the seed, they reproduce a shrunk plan."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from tests.simulation.faults import Fault
from tests.simulation.plan import Plan

NONE = "none"
"""The notation for an empty `keep`."""


@dataclass(frozen=True, slots=True)
class Excerpt:
    """The differences from a drawn plan. None, or an empty `without`, leaves that part unchanged."""

    keep: frozenset[int] | None = None
    """The numbers of the injections to keep."""
    without: frozenset[Fault] = frozenset()
    """The lasting faults to remove."""
    seconds: float | None = None
    members: int | None = None
    load: float | None = None

    @classmethod
    def between(cls, drawn: Plan, left: Plan) -> Excerpt:
        """Return the excerpt that turns `drawn` into `left`."""
        kept = frozenset(injection.number for injection in left.injections)
        return cls(
            keep=kept if left.injections != drawn.injections else None,
            without=drawn.lasting - left.lasting,
            seconds=left.duration_s if left.duration_s != drawn.duration_s else None,
            members=left.members if left.members != drawn.members else None,
            load=left.load if left.load != drawn.load else None,
        )

    def of[PlanT: Plan](self, drawn: PlanT) -> PlanT:
        """Apply the excerpt to a drawn plan."""
        return replace(
            drawn,
            injections=tuple(
                injection for injection in drawn.injections if self.keep is None or injection.number in self.keep
            ),
            lasting=drawn.lasting - self.without,
            duration_s=drawn.duration_s if self.seconds is None else self.seconds,
            members=drawn.members if self.members is None else self.members,
            load=drawn.load if self.load is None else self.load,
        )

    def __str__(self) -> str:
        """Format the excerpt as variables for `make sim`. An empty excerpt is an empty string."""
        return " ".join(self._variables())

    def _variables(self) -> Iterator[str]:
        if self.keep is not None:
            yield f"KEEP={','.join(map(str, sorted(self.keep))) or NONE}"
        if self.without:
            yield f"WITHOUT={','.join(sorted(self.without))}"
        for name, value in (("SECONDS", self.seconds), ("MEMBERS", self.members), ("LOAD", self.load)):
            if value is not None:
                yield f"{name}={value}"


def parse_keep(text: str) -> frozenset[int]:
    """Parse `3,9` or `none`. Raises ValueError for invalid text."""
    return frozenset() if text == NONE else frozenset(map(int, text.split(",")))


def parse_without(text: str) -> frozenset[Fault]:
    """Parse a list such as `loss,delay`. Raises ValueError for an unknown fault."""
    return frozenset(Fault(name) for name in text.split(","))
