"""Estimates how long a call to a shard spends on the links between nodes if nothing is queued there."""

from collections.abc import Callable

from ostraka_server.routing.gateway.routing import ShardDescriptor

ROUND_TRIP_S_MAX = 0.5
"""A longer measurement shows a pause or a standing queue rather than a distance."""

type RoundTripTo = Callable[[str], float | None]
"""Returns the round trip to a peer in seconds, or None if it is unknown or the peer is unreachable."""


def network_time_s(node: str, shard: ShardDescriptor | None, round_trip_to: RoundTripTo) -> float:
    """Return the round trip from `node` to a shard's leader, plus that from the leader to its nearest majority."""
    if shard is None:
        return 0.0

    measured = {voter: 0.0 if voter == node else round_trip_to(voter) for voter in shard.replicas}
    known = {voter: min(seconds, ROUND_TRIP_S_MAX) for voter, seconds in measured.items() if seconds is not None}
    majority = len(measured) // 2 + 1
    nearest = sorted(known.values())[:majority]
    to_majority = max(nearest, default=0.0)
    to_leader = known.get(shard.leader or "", to_majority)

    # A node measures only its own links. A leader that is far from this node may be as far from its majority.
    return to_leader + max(to_leader, to_majority)
