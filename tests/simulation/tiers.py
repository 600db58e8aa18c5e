"""All tiers, by name."""

from __future__ import annotations

from typing import Any

from tests.simulation.protocol.tier import ProtocolTier
from tests.simulation.stack.access_tier import AccessTier
from tests.simulation.stack.members_tier import MembersTier
from tests.simulation.stack.placement_tier import PlacementTier
from tests.simulation.stack.recipes.tier import RecipesTier
from tests.simulation.stack.spread import SpreadTier
from tests.simulation.stack.tier import LeasesTier, LocksTier, ShardsTier, StackTier, TxnsTier
from tests.simulation.stack.watches_tier import WatchesTier
from tests.simulation.stack.withholding import Withholding
from tests.simulation.tier import Tier

TIERS: dict[str, Tier[Any]] = {
    tier.name: tier
    for tier in (
        ProtocolTier(),
        StackTier(),
        ShardsTier(),
        Withholding(TxnsTier()),
        LocksTier(),
        Withholding(LeasesTier()),
        MembersTier(),
        WatchesTier(),
        PlacementTier(),
        Withholding(RecipesTier()),
        SpreadTier(),
        AccessTier(),
    )
}

DEFAULT_TIER = "protocol"
