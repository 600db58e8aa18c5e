"""The `contention` tier: transactions compete for a few accounts under all faults, while shards are split."""

from tests.simulation.faults import Fault
from tests.simulation.stack.tiers.members import with_fewer_splits
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.stack.tiers.stack import ShardsTier
from tests.simulation.stack.workloads.contention import ContentionLoad


class ContentionTier(ShardsTier):
    """See `tests.simulation.tier.Tier`."""

    name = "contention"
    load = ContentionLoad

    def draw(self, seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
        """Draw a plan of the `shards` tier with fewer splits, so that some accounts keep sharing a shard."""
        return with_fewer_splits(super().draw(seed, always))
