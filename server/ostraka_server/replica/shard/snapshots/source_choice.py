"""Chooses the replica from which a snapshot is requested, and decides when to leave it.

Rule 1. The first replica that responds becomes the source, and stays the source across elections.
Rule 2. A source is left if it has diverged, is silent, or has delayed the copy for longer than the store's size allows.
Rule 3. That allowance doubles with each source that exceeds it, so that a copy ends even if all sources are slow.
Rule 4. Only the time in which the receiver waits counts. A receiver that is slow or paused does not leave its source.
Rule 5. A source is skipped if its snapshot is followed by entries that neither the receiver nor the leader has.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from ostraka_server.base.values import ReplicaId
from ostraka_server.rules.paxos import Replica

SILENCE_S = 5.0
"""A source or a preferred follower is left if it has sent nothing for this long."""

FIRST_RESPONSE_S = 30.0
"""How long any other replica is asked. It is the last resort, so a busy one gets more time to respond."""

DELAY_S = 30.0
CREATION_BYTES_PER_S = 2 << 20
"""A source may delay a copy for `DELAY_S`, plus the time to create and verify the snapshot at this rate."""

TRANSFER_BYTES_PER_S = 64 << 10
"""A transfer counts as delayed while it is slower than this. TCP exceeds it even on a distant, lossy link."""


class Sources(NamedTuple):
    """The other replicas of a group as sources of a snapshot, according to their notices."""

    leader: ReplicaId | None = None
    with_store: Sequence[ReplicaId] = ()
    follower: ReplicaId | None = None
    """A follower that suits a new replica as well as the leader does."""
    diverged: Collection[ReplicaId] = ()
    store_bytes: int = 0
    """The size of the largest store."""
    truncated_through: int = 0
    """The slot through which the leader has truncated its log."""


class SourceChoice:
    """The choice of a source for one copy, from the first request to the installation."""

    def __init__(self, replica: Replica) -> None:
        self.source: ReplicaId | None = None
        self._replica = replica
        self._candidate: ReplicaId | None = None
        """The replica that is being asked while there is no source."""
        self._skipped: set[ReplicaId] = set()
        """The replicas that are asked again only when all others have failed too."""
        self._rotation = 0
        """The number of requests made without a known leader, which selects the next candidate."""
        self._silent_s = 0.0
        """The time since the last response of the source."""
        self._asked_s: dict[ReplicaId, float] = {}
        """How long each candidate has been asked in vain. It is a sum, because candidates can alternate quickly."""
        self._delays_s: dict[ReplicaId, float] = {}
        """How long each source has delayed the copy: the time waited, minus a credit for each byte received."""
        self._backoff = 1
        """The factor of `allowed_delay_s`, which doubles with each source that was too slow."""
        self._store_bytes = 0

    @property
    def allowed_delay_s(self) -> float:
        """The time for which a source may delay the copy."""
        return self._backoff * (DELAY_S + self._store_bytes / CREATION_BYTES_PER_S)

    def choose(self, reported: Sources, *, prefers_follower: bool) -> ReplicaId | None:
        """Return the replica that gets the next request, or None if none is known.

        Without a source, the result becomes the candidate against which `on_wait` counts the time.
        """
        if self.source is not None:
            return self.source

        leader = self._replica.leader or reported.leader
        ranked: Sequence[ReplicaId | None]
        if leader is not None:
            preferred = reported.follower if prefers_follower else None
            ranked = [preferred, leader, *reported.with_store]
        elif self._replica.is_voter:
            ranked = self._replica.peers  # The notices may not have arrived yet.
        else:
            ranked = reported.with_store

        usable = [replica for replica in ranked if replica is not None and replica not in reported.diverged]
        if self._skipped.issuperset(usable):
            self._skipped.clear()
        candidates = [replica for replica in usable if replica not in self._skipped]
        if not candidates:
            return None

        chosen = candidates[0]
        if leader is None:  # The group may be unavailable until the copy ends, so each candidate is asked in turn.
            chosen = candidates[self._rotation % len(candidates)]
            self._rotation += 1
        self._candidate = chosen
        return chosen

    def is_skipped(self, replica: ReplicaId) -> bool:
        """Return whether a replica has failed as a source, and others are being tried."""
        return replica in self._skipped

    def skip(self, replica: ReplicaId) -> None:
        """Stop asking a replica until all others have failed too."""
        self._skipped.add(replica)
        if self.source in (None, replica):
            self.leave()

    def on_response(self, sender: ReplicaId, received_bytes: int = 0) -> None:
        """Make the sender of a response the source, or record that the source is alive."""
        self.source = sender
        self._skipped.discard(sender)
        self._asked_s.pop(sender, None)
        self._silent_s = 0.0
        delay_s = self._delays_s.get(sender, 0.0) - received_bytes / TRANSFER_BYTES_PER_S
        self._delays_s[sender] = max(0.0, delay_s)

    def on_wait(self, seconds: float, reported: Sources, *, expects_data: bool) -> None:
        """Record that the receiver has waited, and leave a source or a candidate that has failed."""
        self._store_bytes = max(self._store_bytes, reported.store_bytes)
        if self.source is not None:
            self._silent_s += seconds
            if expects_data:
                self._delays_s[self.source] += seconds
            self._leave_if_failed(self.source, reported)
        elif self._candidate is not None:
            self._wait_for_candidate(self._candidate, seconds, reported)

    def leave(self) -> None:
        """Forget the source and the candidate, so that the next request chooses again."""
        self.source = None
        self._candidate = None

    def _wait_for_candidate(self, candidate: ReplicaId, seconds: float, reported: Sources) -> None:
        self._asked_s[candidate] = self._asked_s.get(candidate, 0.0) + seconds
        timeout_s = SILENCE_S if candidate == reported.follower else FIRST_RESPONSE_S
        if self._asked_s[candidate] >= timeout_s:
            del self._asked_s[candidate]
            self.skip(candidate)

    def _leave_if_failed(self, source: ReplicaId, reported: Sources) -> None:
        if self._delays_s[source] > self.allowed_delay_s:
            del self._delays_s[source]
            self._backoff *= 2
            self.skip(source)
        elif self._silent_s >= SILENCE_S or source in reported.diverged:
            self.leave()
