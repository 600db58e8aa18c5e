"""Compaction holds: the revisions that clients, such as a backup, have asked a shard's leader to keep readable.

Rule 1. Holds are kept only in memory. A new leader, including the first leader of a child shard, does not compact for
`NEW_LEADER_GRACE_S`, during which the clients renew their holds with it.
Rule 2. A hold ends `HOLD_TTL_S` after its last renewal.
Rule 3. A hold that has kept the same history for `HOLD_MAX_S` has no effect until it moves to another revision.
Rule 4. A shard has at most `HOLDS_MAX` holds. Further ones are rejected, and never displace an existing one.
"""

from typing import NamedTuple

from ostraka._util.clock import Clock
from ostraka.v1.backup_pb2 import HoldRequest
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls import errors

NEW_LEADER_GRACE_S = 15.0
"""How long a new leader does not compact. Clients renew every 3 s, so this covers elections, restarts and moves.

If a shard's leader changes more often, its history can exceed the configured limits until one leader lasts this long.
"""

HOLD_TTL_S = 60.0
HOLD_MAX_S = 6 * 3600.0
HOLDS_MAX = 64


class _Hold(NamedTuple):
    revision: int
    since: float
    """When the hold began to keep history, by the node's clock."""
    renewed_at: float


class Holds:
    """The compaction holds that one replica has received as the leader."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._holds: dict[int, _Hold] = {}

    def __len__(self) -> int:
        self._expire()
        return len(self._holds)

    def update(self, request: HoldRequest, current: int) -> Reply | None:
        """Place, renew, move or release a hold in a shard that is at revision `current`. Return an error or None."""
        if request.release:
            self._holds.pop(request.hold, None)
            return None
        if len(self) >= HOLDS_MAX and request.hold not in self._holds:
            return errors.too_large(
                f"the shard already has the maximum of {HOLDS_MAX} compaction holds: run fewer backups and dumps "
                "at the same time"
            )

        # A hold begins to age only when it keeps history, which it does not at the current revision.
        now = self._clock.now()
        revision = min(request.revision or current, current)  # 0 requests the current revision.
        previous = self._holds.get(request.hold)
        since = now
        if previous is not None and previous.revision == revision and revision < current:
            since = previous.since
        self._holds[request.hold] = _Hold(revision, since, renewed_at=now)
        return None

    def oldest(self) -> int | None:
        """Return the oldest revision that must stay readable, or None if no hold is in effect."""
        self._expire()
        now = self._clock.now()
        return min((hold.revision for hold in self._holds.values() if now < hold.since + HOLD_MAX_S), default=None)

    def _expire(self) -> None:
        now = self._clock.now()
        self._holds = {hold_id: hold for hold_id, hold in self._holds.items() if now < hold.renewed_at + HOLD_TTL_S}
