"""The parts of a plan that all tiers share: lasting conditions, and faults that are injected at given times.

Faults are data that is drawn with the plan. Each fault has its own random stream, so removing one does not change the
others. This makes it possible to shrink a failing plan.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from random import Random

from tests.simulation.faults import Fault
from tests.simulation.seeds import stream


@dataclass(frozen=True, slots=True)
class Injection:
    """One timed fault. `number` is its position in the drawn plan, and does not change when others are removed."""

    number: int
    at_s: float
    fault: Fault


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The description of a run, with times in virtual seconds. Each tier adds its own fields in a subclass.

    The additional fields are drawn even if they are not used, so that removing a fault leaves the rest of the plan
    unchanged.
    """

    seed: int
    members: int
    duration_s: float
    """The duration of the faults. Afterwards, all faults are healed and liveness is checked."""
    lasting: frozenset[Fault]
    """The conditions that hold for the whole duration."""
    injections: tuple[Injection, ...]
    """The timed faults, in chronological order."""
    load: float = 1.0
    """The fraction of the drawn load that is generated."""

    @property
    def faults(self) -> frozenset[Fault]:
        """All fault classes that can fire."""
        return self.lasting | {injection.fault for injection in self.injections}

    def random(self, purpose: str) -> Random:
        """Return the random stream for one purpose. An additional draw from one stream does not shift the others."""
        return stream(self.seed, purpose)


def draw_faults(random: Random, among: Iterable[Fault], always: frozenset[Fault]) -> frozenset[Fault]:
    """Return a random subset of the fault classes (swarm testing), plus those in `always`.

    Enabling all faults in every run would hide bugs that appear only when a few faults act undisturbed.
    """
    count = random.choice((1, 2, 3, 5, 8))
    return always | set(random.sample(sorted(among), count))


def draw_injections(
    seed: int, faults: Iterable[Fault], mean_interval_s: float, duration_s: float
) -> tuple[Injection, ...]:
    """Draw independent random times for each class, with a mean interval of `mean_interval_s`."""
    moments = list[tuple[float, Fault]]()
    for fault in sorted(faults):
        random = stream(seed, fault)
        at_s = random.expovariate(1 / mean_interval_s)
        while at_s < duration_s:
            moments.append((at_s, fault))
            at_s += random.expovariate(1 / mean_interval_s)
    return tuple(Injection(number, *moment) for number, moment in enumerate(sorted(moments), 1))
