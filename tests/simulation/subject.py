"""The subject of a simulation: a tier with an optional seeded bug."""

import shlex
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

from tests.simulation.excerpt import Excerpt
from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.plan import Plan
from tests.simulation.recorder import Recorder
from tests.simulation.tier import Outcome, Tier
from tests.simulation.tiers import DEFAULT_TIER, TIERS


@dataclass(frozen=True, slots=True)
class Subject:
    """Identifies the tier and the bug by name, so that the subject can be sent to another process."""

    tier: str = DEFAULT_TIER
    mutant: str | None = None

    @property
    def the_tier(self) -> Tier[Any]:
        return TIERS[self.tier]

    def draw(self, seed: int) -> Plan:
        """Return the full plan of a seed. It always includes the faults that expose the seeded bug."""
        always = MUTANTS[self.mutant].faults if self.mutant else frozenset()
        plan: Plan = self.the_tier.draw(seed, always)
        return plan

    def run(self, plan: Plan, recorder: Recorder | None = None) -> Outcome:
        """See `Tier.run`."""
        with MUTANTS[self.mutant].alive() if self.mutant else nullcontext():
            return self.the_tier.run(plan, recorder)

    def command(self, plan: Plan) -> str:
        """Return the command that reproduces a drawn or shrunk plan."""
        words = ["make sim", f"SEED={plan.seed}"]
        if self.tier != DEFAULT_TIER:
            words.append(f"TIER={self.tier}")
        if self.mutant:
            words.append(f"MUTANT={shlex.quote(self.mutant)}")
        excerpt = str(Excerpt.between(self.draw(plan.seed), plan))
        return " ".join([*words, excerpt] if excerpt else words)
