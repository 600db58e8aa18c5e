"""Executes lease and lock commands, and expires leases. The rules are in `leases.py`, `locks.py` and `owners.py`.

Each command handler takes the shard's revision and returns the new one. When a lease ends, its keys are deleted and its
lock is released under a single revision.

The word "owner" has two meanings. `Lease.owner` is the name of a user. The owner in a lock or its requests is a number
that identifies one contender, and that becomes the id of its lease when it gets the lock.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from itertools import chain
from struct import Struct
from typing import Any, NamedTuple

from ostraka.v1 import common_pb2
from ostraka.v1.exchange_pb2 import Actor, AgeLeasesRequest, FencedPutsRequest
from ostraka.v1.kv_pb2 import LeasedPutRequest
from ostraka.v1.lease_pb2 import GrantRequest, RenewRequest, RevokeRequest
from ostraka.v1.lock_pb2 import AcquireRequest, FencedRequest, ProclaimRequest, ReleaseRequest, TokenFloorRequest
from ostraka_server.base.levels import Level
from ostraka_server.base.values import Row
from ostraka_server.rules.commands.results import LEASE_POSITION_FACTOR, NumbersResult, Rejected
from ostraka_server.rules.commands.spec import CommandSpec
from ostraka_server.rules.commands.table import RELEASE, REVOKE
from ostraka_server.rules.machine.intents import Intent, Intents, of_lease
from ostraka_server.rules.machine.key_range import KeyRange
from ostraka_server.rules.machine.lease.division import Division
from ostraka_server.rules.machine.lease.leases import LEASES_MAX, OLDER_LEASES_MAX, Lease, Leases
from ostraka_server.rules.machine.lease.locks import WAITERS_MAX, Contender, Lock, Locks, generation_at, token_base_at
from ostraka_server.rules.machine.lease.overdue import Overdue
from ostraka_server.rules.machine.lease.owners import has_no_owner, is_restricted, may_manage, may_use, not_the_owner
from ostraka_server.rules.machine.lease.pending_puts import NO_PENDING_PUTS, PendingPuts
from ostraka_server.rules.machine.lease.split_cleanup import SplitCleanup
from ostraka_server.rules.machine.mvcc.deleting import (
    DELETE_BYTES_MAX,
    DELETE_KEYS_MAX,
    KEY_UNIT_BYTES,
    Deleter,
    deleted_bytes,
    key_units,
)
from ostraka_server.rules.machine.mvcc.layers import Layers
from ostraka_server.rules.machine.mvcc.stepwise import Steps
from ostraka_server.rules.machine.recipe_counters import RecipeCounters
from ostraka_server.rules.machine.state_digest import StateDigest

ENDED_MAX = 1000
"""The maximum number of leases that an entry ends before its commands, and again after them."""

ENDED_ALONE_MAX = 256
"""From feature level 12 on, the number of leases that an entry without commands ends during a backlog.

A *backlog* exists if earlier entries have left expired leases that they did not end.
"""

ENDED_BEFORE_COMMANDS_MAX = 16
"""The same limit before an entry's commands. It is low, because a leader may have 64 entries with commands in flight.
"""

POSTPONED_MS = 100
"""An expired lease is extended by this much, repeatedly, while a cross-shard transaction depends on it."""

_ID_SEED = Struct("<IQQ")
"""The group, the revision and the group time, which are hashed with a key to derive the id of its lease."""

type Applied = tuple[NumbersResult | Rejected, int]
"""The result of a lease or lock command, and the shard's revision after that command."""


@dataclass(slots=True)
class _Expiry:
    """The expiry in the entry that is being applied. All leases that it ends must fit in one delete together."""

    examined: int = 0
    """The number of expired leases that the entry has ended or postponed."""
    size: int = 0
    """The sum of their `Lease.size`, which limits a delete below feature level 11."""
    units: int = 0
    """The sum of their `Lease.units`, which limits a delete from that level on."""
    leases_before_commands: int = 0
    """The number of leases that the shard had when the entry's commands began."""


class Lessor:
    """Executes the lease and lock commands of one shard, and ends its leases when they expire."""

    def __init__(self, layers: Layers, key_range: KeyRange, intents: Intents, level: int) -> None:
        """Create the manager of one shard's leases and locks.

        `intents` are the intents of cross-shard transactions. A lease does not end while one of them depends on it.
        """
        self.leases = Leases(self._has_intent, layers.leases)
        self.deleter = Deleter(layers)
        """Removes the rows of leases, and also those of deletes, which share the steps of an entry with them."""
        self.overdue = Overdue(self.leases, self.intents_of)
        self.locks = Locks(self.leases)
        self.counters = RecipeCounters(level)
        """Keeps the tokens of recipes increasing after a loss of data, as `locks` does for its own."""
        self.actor: Actor | None = None
        """The actor of the command that is being executed, which names its user (`owners.py`), or None."""
        self.level = level
        """The feature level of the entry that is being applied."""
        self.expired = 0
        """The number of leases that have expired since this replica loaded the shard's state."""
        self._key_range = key_range
        self._intents = intents
        self._division: Division | None = None
        self._expiry = _Expiry()

    @property
    def confirms_subleases(self) -> bool:
        """Whether `Lease.confirmed` is maintained."""
        return self.level >= Level.RELEASE_0_4

    @property
    def leases_max(self) -> int:
        """The maximum number of leases in the shard."""
        return LEASES_MAX if self.level >= Level.MANY_LEASES else min(LEASES_MAX, OLDER_LEASES_MAX)

    def initialize_tokens(self, level: int, wall_ms: int, digest: StateDigest) -> None:
        """Choose where fencing tokens start, when the shard reaches the feature level that supports locks."""
        if level < Level.TOKEN_BASE:
            self.leases.set_generation(generation_at(wall_ms))
        else:
            self.locks.token_base = token_base_at(wall_ms)
            digest.token_base(self.locks.token_base)

    def division_at(self, key: bytes) -> Division:
        """Return the division of the leases for a split at `key`. A new one replaces that for another key."""
        if self._division is None or self._division.at != key:
            self._division = Division(self.leases, key)
        return self._division

    def abandon_division(self, key: bytes) -> None:
        """Free the division for a split at `key`, if there is one."""
        if self._division is not None and self._division.at == key:
            self._division.close()
            self._division = None

    def divide(self) -> Leases:
        """Keep this shard's half of the leases, and return the child's. The last applied entry must be a split."""
        division = self.division_at(self._key_range.end)
        self._division = None
        return division.complete(self._intents.leases())

    def finish_split(self) -> Steps[None]:
        """Drop the leased keys and the locks that belong to the other shard after a split."""
        return SplitCleanup(
            self.leases, self.locks, self._key_range, self._has_intent, confirms_subleases=self.confirms_subleases
        ).run()

    def expire_before_commands(
        self, time_ms: int, revision: int, digest: StateDigest, *, has_commands: bool
    ) -> Steps[int]:
        """Advance the group time (the clock for leases) and end some leases that have expired.

        During a backlog, an entry with commands ends only a few leases, so that its commands are not delayed. An entry
        without commands ends more, and begins with those that hold locks. Return the new revision.
        """
        # This is tested before the time advances, so that it finds only the leases that earlier entries have left.
        has_backlog = self.level >= Level.MANY_LEASES and self.leases.due() is not None
        self.leases.advance(time_ms)
        self.locks.encode_if_many()

        expired: Iterator[Lease] = iter(self.leases.due, None)
        if not has_backlog:
            ended_max = ENDED_MAX
        elif has_commands:
            ended_max = ENDED_BEFORE_COMMANDS_MAX
        else:
            ended_max = ENDED_ALONE_MAX
            expired = chain(self._expired_holders(ended_max), expired)

        self._expiry = _Expiry()
        revision = yield from self._end_expired(expired, ended_max, revision, digest)
        self._expiry.leases_before_commands = len(self.leases)
        return revision

    def expire_after_commands(self, revision: int, digest: StateDigest) -> Steps[int]:
        """End as many expired leases as the commands have added, so that expiry keeps up. Return the new revision."""
        added = len(self.leases) - self._expiry.leases_before_commands
        if added > 0 and self.level >= Level.MANY_LEASES:
            revision = yield from self._end_expired(iter(self.leases.due, None), added, revision, digest)
        return revision

    def _expired_holders(self, count: int) -> Iterator[Lease]:
        """Yield the expired leases that must not wait for a mass expiry, first those of the most contended locks."""
        for lock in self.locks.most_contended(count):
            lease = None if lock.holder is None else self.leases.find(lock.holder.owner)
            if lease is not None and lease.deadline_ms <= self.leases.time_ms:
                yield lease
        if self.level >= Level.HOLDERS_EXPIRE_FIRST:
            yield from iter(self.leases.due_holder, None)

    def _end_expired(self, expired: Iterator[Lease], count: int, revision: int, digest: StateDigest) -> Steps[int]:
        """End up to `count` of the leases that have expired, and return the new revision.

        A lease on which a staged transaction depends is extended instead, and also counts toward `count`.
        """
        leases = self.leases
        expiry = self._expiry
        examined_max = expiry.examined + min(count, ENDED_MAX)
        for lease in expired:
            if expiry.examined >= examined_max:
                break

            size = expiry.size + lease.size
            units = expiry.units + lease.units
            exceeds_one_delete = units > DELETE_KEYS_MAX if self.deleter.allows_large else size > DELETE_BYTES_MAX
            # The first lease is exempt, because puts that were staged concurrently may have filled it beyond the limit.
            if exceeds_one_delete and expiry.examined:
                break
            expiry.size = size
            expiry.units = units
            expiry.examined += 1

            # A staged transaction relies on the lease, its lock or its keys, and may already be committed.
            if self._intents and self._intents.conflict_with(self.intents_of(lease)):
                leases.renew(lease, POSTPONED_MS, add=True)
                self.overdue.add(lease)
                continue
            self.expired += 1
            revision = yield from self._end(lease, revision, digest, lost=True)

        if self.overdue:
            self.overdue.prune()
        return revision

    def intents_of(self, lease: Lease) -> Iterable[Intent]:
        """Return the intents on everything that ending a lease would change."""
        return lease.intents(allows_large=self.deleter.allows_large)

    def _has_intent(self, lease_id: int) -> bool:
        return bool(self._intents) and self._intents.conflict_with((of_lease(lease_id, writes=True),))

    @property
    def _user(self) -> str:
        return "" if self.actor is None else self.actor.user

    # Support for puts, deletes and transactions

    def grant_for(self, request: LeasedPutRequest, digest: StateDigest) -> Rejected | None:
        """Grant the lease of a put with a TTL, unless its id is in use. Return an error if there are too many."""
        if not self.leases.is_free(request.lease):
            return None
        if len(self.leases) >= self.leases_max:
            return _too_many_leases(self.leases_max)

        lease = self.leases.grant(request.lease, request.ttl_ms, of_key=True, owner=self._user)
        digest.lease(lease.id, lease.deadline_ms, lease.owner)
        return None

    def lease_of(self, row: Row) -> int:
        """Return the id of the lease that the row's key is attached to, or 0."""
        return self.leases.attached.get(row.key, 0)

    def signed_lease_of(self, row: Row) -> int:
        """Like `lease_of`, but interpret the id as a signed 64-bit integer."""
        return int.from_bytes(self.lease_of(row).to_bytes(8), signed=True)

    def lease_for(self, request: LeasedPutRequest, pending: PendingPuts = NO_PENDING_PUTS) -> Lease | Rejected:
        """Return the lease that a put names.

        Return an error if it is gone, belongs to another user, or cannot hold the key.
        See `kept_lease_for` for `pending`.
        """
        lease = self._usable(request.lease)
        if isinstance(lease, Rejected):
            return lease
        if self.deleter.allows_large:
            return self._if_it_fits(lease, request.put.key, request.put.value, pending)

        # Below feature level 11, a put counts in full, even if it replaces a key of the same lease.
        puts = (request.put, *(put for put, put_lease in pending if put_lease.id == lease.id))
        size = sum([deleted_bytes(put.key, put.value) for put in puts])
        return _TOO_MANY_BYTES if lease.size + size > DELETE_BYTES_MAX else lease

    def named_lease_for(self, lease_id: int, key: bytes, value: bytes, pending: PendingPuts) -> Lease | Rejected:
        """Like `lease_for`, for an update that attaches its key. See `kept_lease_for` for `pending`."""
        lease = self._usable(lease_id)
        return lease if isinstance(lease, Rejected) else self._if_it_fits(lease, key, value, pending)

    def _usable(self, lease_id: int) -> Lease | Rejected:
        lease = self.leases.get(lease_id)
        if lease is None:
            return no_such_lease(lease_id, has_owners=self.actor is not None and self.actor.enforced)
        return lease if may_use(self.actor, lease.owner) else not_the_owner(self._user, lease.id)

    def kept_lease_for(self, key: bytes, value: bytes, pending: PendingPuts) -> Lease | Rejected:
        """Return the lease of a key that gets a new value, or an error if the lease cannot hold a longer value.

        `pending` has the earlier puts of the same transaction that attach a key to a lease.
        """
        lease = self.leases.of(key)
        assert lease is not None, "a row with a lease id is attached to that lease"
        return self._if_it_fits(lease, key, value, pending)

    def _if_it_fits(self, lease: Lease, key: bytes, value: bytes, pending: PendingPuts) -> Lease | Rejected:
        """Return the lease, or an error if it cannot hold the key with this value in addition to the pending puts."""
        if self.deleter.allows_large:
            if key in lease.keys:
                return lease
            units = lease.units + pending.added_units(lease) + key_units(key)
            return _TOO_MANY_KEYS if units > DELETE_KEYS_MAX else lease

        # Below feature level 11, the limit is on the memory of the keys with their values.
        growth = deleted_bytes(key, value) - lease.keys.get(key, 0)
        if growth <= 0:
            return lease
        for put, put_lease in pending:
            if put_lease is lease:
                growth += deleted_bytes(put.key, put.value) - lease.keys.get(put.key, 0)
        return _TOO_MANY_BYTES if lease.size + growth > DELETE_BYTES_MAX else lease

    def new_lease_for(self, key: bytes, ttl_ms: int, revision: int, pending: PendingPuts) -> Lease | Rejected:
        """Return a new lease for a key's expiry, or an error if the shard has too many leases.

        The lease is not granted until it is passed to `attach`. Its id is a 63-bit hash, so that it is as unlikely to
        be reused as a random one. See `kept_lease_for` for `pending`.
        """
        leases = self.leases
        ungranted_ids = {lease.id for _, lease in pending if leases.is_free(lease.id)}
        if len(leases) + len(ungranted_ids) >= self.leases_max:
            # A full shard still allows a lease that replaces one which ends as a result.
            replaced = leases.of(key)
            if replaced is None or not replaced.of_key or len(replaced.keys) > 1:
                return _too_many_leases(self.leases_max)

        # Every replica must choose the same id, so it is derived from replicated state.
        seed = _ID_SEED.pack(self._key_range.group, revision, leases.time_ms) + key
        lease_id = 0
        while not lease_id or lease_id in ungranted_ids or not leases.is_free(lease_id):
            seed = blake2b(seed, digest_size=8).digest()
            lease_id = int.from_bytes(seed) >> 1
        return Lease(lease_id, ttl_ms, leases.time_ms + ttl_ms, of_key=True, owner=self._user)

    def check_fences(self, request: FencedRequest | FencedPutsRequest) -> Rejected | None:
        """Return an error for the first (lock, fencing token) pair that is not currently held, or else None."""
        for fence in request.fences:
            token = self.locks.token(fence.name)
            if token != fence.token:
                state = f"it is now held with token {token}" if token else "nobody holds it now"
                why = f"lock {fence.name!r} is not held with token {fence.token}: {state}"
                return Rejected(common_pb2.FENCED, why, token=token)
        return None

    def lease_ended_by(self, spec: CommandSpec[Any], request: Any) -> Lease | None:
        """Return the lease that a request may end in the current state, if any."""
        if spec is RELEASE:
            lock = self.locks.get(request.name)
            return None if lock is None or lock.holder is None else self.leases.get(lock.holder.owner)
        return self.leases.get(request.lease) if spec is REVOKE else None

    def attach(self, key: bytes, value: bytes, lease: Lease, digest: StateDigest, spared: Container[int] = ()) -> None:
        """Attach a key that was just put to a lease, and grant the lease if it is new.

        The leases in `spared` do not end even if they lose their last key.
        """
        if self.leases.is_free(lease.id):
            self.leases.insert(lease)
        self.leases.attach(key, lease, deleted_bytes(key, value), spared)
        digest.lease(lease.id, lease.deadline_ms, lease.owner)

    # Commands

    def grant(self, request: GrantRequest, revision: int, digest: StateDigest) -> Applied:
        """Grant a lease, or renew it if it exists. The result is (remaining ms, lease id)."""
        lease = self.leases.get(request.lease)
        if lease is None:
            rejected = self._check_lease_id(request.lease)
            if rejected is not None:
                return rejected, revision
            lease = self.leases.grant(request.lease, request.ttl_ms, owner=self._user)
            if self.level >= Level.LEASE_HOMES:
                self.leases.extend_home(lease, request.key)
        elif not may_use(self.actor, lease.owner):
            return not_the_owner(self._user, lease.id), revision
        else:
            self.leases.renew(lease, request.ttl_ms)
            self.leases.adopt(lease, self._user)
            lease.of_key = False  # It has now been granted explicitly.
            if lease.home:
                self.leases.extend_home(lease, request.key)
        digest.lease(lease.id, lease.deadline_ms, lease.owner)
        return NumbersResult(revision, (lease.deadline_ms - self.leases.time_ms, lease.id)), revision

    def create(self, request: GrantRequest, revision: int, digest: StateDigest) -> Applied:
        """Grant a lease unless its id is in use, which it is until an expired lease has been ended."""
        if self.leases.is_free(request.lease):
            return self.grant(request, revision, digest)
        lease = self.leases.get(request.lease)
        if lease is not None and not may_use(self.actor, lease.owner):
            return not_the_owner(self._user, lease.id), revision
        return Rejected(common_pb2.LEASE_EXISTS, f"lease {request.lease} already exists: choose another id"), revision

    def _check_lease_id(self, lease_id: int) -> Rejected | None:
        if not self.leases.is_free(lease_id):
            return Rejected(
                common_pb2.INVALID,
                f"lease id {lease_id} is in use or has just expired: choose another id for the lease or lock holder",
            )
        return _too_many_leases(self.leases_max) if len(self.leases) >= self.leases_max else None

    def renew(self, request: RenewRequest, revision: int, digest: StateDigest) -> Applied:
        """Renew leases. The result is the time left of each, the shards that they name, and their confirmed subleases.

        The time left is 0 for a lease that does not exist, has expired or belongs to another user.
        A forced release of a lock finds those shards with a renewal that changes nothing, which an admin may send.
        """
        leases = self.leases
        actor = self.actor
        user = self._user
        changes_nothing = request.add and not (request.ttl_ms or request.shards)
        is_allowed = may_manage if changes_nothing else may_use

        remaining_ms: list[int] = []
        other_subleases: set[int] = set()
        for lease_id in request.leases:
            lease = leases.get(lease_id)
            if lease is None or not is_allowed(actor, lease.owner):
                remaining_ms.append(0)
                continue

            remaining_ms.append(leases.renew(lease, request.ttl_ms, add=request.add))
            leases.adopt(lease, user)
            if lease.home and not request.background:
                leases.extend_home(lease, request.key)
            if request.shards and not self._key_range.has_all_keys:
                leases.add_shards(lease, request.shards, confirm=request.confirm and self.confirms_subleases)
            if lease.also:
                other_subleases.update(self._subleases_of(lease, len(remaining_ms)))
            digest.lease(lease.id, lease.deadline_ms, lease.owner)
        return NumbersResult(revision, (*remaining_ms, *sorted(other_subleases))), revision

    def _subleases_of(self, lease: Lease, position: int) -> Iterable[int]:
        """Return the numbers that name the other subleases of the lease at this position of a renewal, starting at 1.

        Each shard that may have a sublease appears as its own number. A confirmed sublease also appears combined with
        the position (see `LEASE_POSITION_FACTOR`). This shard is listed in the same way if its sublease was derived
        from another one, in which case `Lease.also` includes this shard.
        """
        if not self.confirms_subleases:
            return lease.also
        group = self._key_range.group
        confirmed = (*lease.confirmed, group) if group in lease.also else lease.confirmed
        return (*lease.also, *(position * LEASE_POSITION_FACTOR + shard for shard in confirmed))

    def predict_remaining(
        self, lease_id: int, actor: Actor | None, time_ms: int, deadlines_ms: Mapping[int, int]
    ) -> int | None:
        """Return the time that a renewal without options will leave a lease at a later group time.

        `deadlines_ms` has the deadlines that other renewals will have set by then. Return 0 if the lease does not
        exist. Return None if it will have expired, or if the result also depends on other commands than those that
        create, shorten or end the lease.
        """
        lease = self.leases.find(lease_id)
        if lease is None:
            return 0
        if actor is not None and actor.enforced and actor.user != lease.owner:  # Another user could adopt it.
            return None
        remaining_ms = max(lease.deadline_ms, deadlines_ms.get(lease_id, 0)) - time_ms
        return max(remaining_ms, lease.ttl_ms) if remaining_ms > 0 else None

    def predict_renewal(self, ids: Iterable[int], remaining_ms: Sequence[int]) -> tuple[int, ...]:
        """Return the numbers in the result of a renewal that leaves its leases these times. This changes nothing."""
        other_subleases: set[int] = set()
        for position, (lease_id, lease_remaining_ms) in enumerate(zip(ids, remaining_ms, strict=True), 1):
            lease = self.leases.find(lease_id)
            if lease_remaining_ms and lease is not None and lease.also:
                other_subleases.update(self._subleases_of(lease, position))
        return (*remaining_ms, *sorted(other_subleases))

    def age(self, request: AgeLeasesRequest, revision: int, digest: StateDigest) -> Applied:
        """Shorten leases for the test kit. Those that have no time left are ended by the following entries."""
        for lease_id in request.leases:
            lease = self.leases.get(lease_id)
            if lease is not None:
                self.leases.shorten(lease, request.elapsed_ms)
                digest.lease(lease.id, lease.deadline_ms, lease.owner)
        return NumbersResult(revision, ()), revision

    def revoke(self, request: RevokeRequest, revision: int, digest: StateDigest) -> Steps[Applied]:
        """End a lease. The result is (1 if it existed, its number of keys, the other shards that have it...)."""
        lease = self.leases.get(request.lease)
        if lease is None or not may_manage(self.actor, lease.owner):
            return NumbersResult(revision, (0, 0)), revision
        if not lease.owner and is_restricted(self.actor):
            return has_no_owner(self._user, lease.id), revision
        key_count = len(lease.keys)
        other_subleases = sorted(set(lease.also))
        revision = yield from self._end(lease, revision, digest, lost=True)
        return NumbersResult(revision, (1, key_count, *other_subleases)), revision

    def acquire(self, request: AcquireRequest, revision: int, digest: StateDigest) -> Applied:
        """Acquire a lock or join its queue. The result is (token, remaining ms, queue position, owner).

        The token is 0 unless the owner holds the lock, and the position is 0 unless it waits.
        """
        name = request.name
        owner = request.owner
        locks = self.locks
        lock = locks.get(name)
        if not may_use(self.actor, self._user_of(lock, owner)):
            return not_the_owner(self._user, owner), revision

        if lock is not None and lock.holder is not None:
            lease = self.leases.get(owner)
            if lock.holder.owner == owner and lease is not None:
                # The holder has repeated its request, for example because the response was lost.
                remaining_ms = lease.deadline_ms - self.leases.time_ms
                locks.note_repeat(lock, lock.holder)
                return _acquire_result(revision, owner, token=lock.holder.token, remaining_ms=remaining_ms), revision
            if request.no_wait and owner not in lock.queue:
                return _acquire_result(revision, owner), revision
            # Waiting is not in the log. The client gets its position, and then polls the leader (`lock_waits.py`).
            return self._enqueue(lock, request, revision, digest), revision

        # The lock is free. It is held through a new lease, whose id is the owner id.
        rejected = self._check_lease_id(owner)
        if rejected is not None:
            return rejected, revision
        contender = self._contender(request)
        revision += 1  # The fencing token follows from the revision, so each grant needs a new one.
        locks.grant(name, contender, revision)
        digest.lock(name, b"granted", owner, contender.token, contender.user)
        return _acquire_result(revision, owner, token=contender.token, remaining_ms=contender.ttl_ms), revision

    def _enqueue(
        self, lock: Lock, request: AcquireRequest, revision: int, digest: StateDigest
    ) -> NumbersResult | Rejected:
        owner = request.owner
        if owner not in lock.queue:  # A repeated request keeps its place.
            if not self.leases.is_free(owner):
                return Rejected(
                    common_pb2.INVALID, f"owner {owner} is already in use as a lease id: choose a different owner"
                )
            if len(lock.queue) >= WAITERS_MAX:
                return Rejected(
                    common_pb2.TOO_LARGE,
                    f"lock {lock.name!r} already has the maximum of {WAITERS_MAX} waiters: try again later",
                )
            self.locks.enqueue(lock, self._contender(request))
            digest.lock(lock.name, b"waits", owner, 0, self._user)
        return _acquire_result(revision, owner, position=position_of(lock, owner))

    def _contender(self, request: AcquireRequest) -> Contender:
        by = request.by.SerializeToString(deterministic=True)
        return Contender(request.owner, request.ttl_ms, by, request.value, self.leases.time_ms, self._user)

    def _user_of(self, lock: Lock | None, owner: int) -> str:
        """Return the user whom an owner id belongs to, as a waiter of the lock or else as a lease."""
        if lock is not None and owner in lock.queue:
            return lock.queue[owner].user
        lease = self.leases.get(owner)
        return "" if lease is None else lease.owner

    def release(self, request: ReleaseRequest, revision: int, digest: StateDigest) -> Steps[Applied]:
        """Release a lock or leave its queue. The result says whether it was released, and with how many keys."""
        lock = self.locks.get(request.name)
        owner = request.owner
        if lock is None:
            return _not_released(revision)

        if owner in lock.queue:
            if not may_manage(self.actor, lock.queue[owner].user):
                return not_the_owner(self._user, owner), revision
            self.locks.leave(lock, owner)
            digest.lock(lock.name, b"left", owner, 0)
            return _not_released(revision)

        if lock.holder is None or request.only_waiting:
            return _not_released(revision)
        if lock.holder.owner != owner and not request.force:
            return _not_released(revision)
        lease = self.leases.get(lock.holder.owner)
        if lease is None:  # The lease has expired, and its end will pass the lock on.
            return _not_released(revision)
        if not may_manage(self.actor, lease.owner):
            return not_the_owner(self._user, lease.id), revision

        # Sessions replicate the result, so it must equal that of older releases, which do not count the keys.
        key_count = len(lease.keys) if self.level >= Level.RELEASE_0_6 else 0
        revision = yield from self._end(lease, revision, digest, lost=request.force)
        return NumbersResult(revision, (1, key_count) if key_count else (1,)), revision

    def proclaim(self, request: ProclaimRequest, revision: int, digest: StateDigest) -> Applied:
        """Replace the value that a lock's holder publishes, if the lock is still held with the request's token."""
        lock = self.locks.get(request.name)
        token = self.locks.token(request.name)
        if lock is None or lock.holder is None or not token or token != request.token:
            why = f"lock {request.name!r} is not held with token {request.token}: acquire it again first"
            return Rejected(common_pb2.FENCED, why, token=token), revision
        revision += 1
        self.locks.proclaim(lock, lock.holder, request.value, revision)
        digest.lock(lock.name, b"proclaimed", revision, token)
        return NumbersResult(revision, ()), revision

    def raise_token_floor(self, request: TokenFloorRequest, revision: int, digest: StateDigest) -> Applied:
        """Make all later fencing tokens greater than the request's floor."""
        self.locks.raise_token_floor(request.floor, revision)
        digest.token_base(self.locks.token_base)
        return NumbersResult(revision, ()), revision

    def _end(self, lease: Lease, revision: int, digest: StateDigest, *, lost: bool) -> Steps[int]:
        """End a lease, delete its keys and pass its lock to the next waiter. Return the new revision."""
        found = yield from self.deleter.find_keys(lease.sorted_keys(), lease.size)
        # The keys and the lock change in one revision, so no reader of this shard sees only one of the two changes.
        if found.rows or lease.lock:
            revision += 1
        digest.lease(lease.id, deadline_ms=0)
        if found.rows:
            yield from self.deleter.remove(found, revision, digest)
        if found.is_large:
            lease.forget_order()
            yield from self.leases.detach_large(found, spared=(lease.id,))

        self.leases.end(lease)
        if lease.lock:
            self.locks.pass_on(lease.lock, revision, lost=lost)
            digest.lock(lease.lock, b"passed", lease.id, revision)
        return revision


class LockStatus(NamedTuple):
    """Whether one client (identified by its owner id) holds a lock, waits for it, or does neither."""

    token: int
    """The fencing token, or 0 if the owner does not hold the lock."""
    remaining_ms: int
    position: int
    """The position in the queue, starting at 1, or 0 if the owner is not waiting."""


def lock_status(lessor: Lessor, name: bytes, owner: int) -> LockStatus:
    """Return whether the client with the id `owner` holds the lock `name` or waits for it."""
    lock = lessor.locks.get(name)
    lease = lessor.leases.get(owner)
    if lock is None:
        return LockStatus(token=0, remaining_ms=0, position=0)
    if lease is not None and lock.holder is not None and lock.holder.owner == owner:
        return LockStatus(lock.holder.token, lease.deadline_ms - lessor.leases.time_ms, position=0)
    return LockStatus(token=0, remaining_ms=0, position=position_of(lock, owner) if owner in lock.queue else 0)


def position_of(lock: Lock, owner: int) -> int:
    """Return a waiter's position in a lock's queue, starting at 1."""
    return next(position for position, waiter in enumerate(lock.queue, 1) if waiter == owner)


def no_such_lease(lease: int, *, has_owners: bool = False) -> Rejected:
    """Build the error for a lease that was never granted or has ended, or that may be another user's."""
    problem = (
        "is not available to this user: it belongs to another user, was never granted, has expired or was revoked"
        if has_owners
        else "does not exist: it was never granted, has expired or was revoked"
    )
    return Rejected(common_pb2.NO_SUCH_LEASE, f"lease {lease} {problem}. Grant a new lease")


def _acquire_result(
    revision: int, owner: int, *, token: int = 0, remaining_ms: int = 0, position: int = 0
) -> NumbersResult:
    """Build the result of `Lessor.acquire`. By default, the owner neither holds the lock nor waits for it."""
    return NumbersResult(revision, (token, remaining_ms, position, owner))


def _not_released(revision: int) -> Applied:
    return NumbersResult(revision, (0,)), revision


def _too_many_leases(leases_max: int) -> Rejected:
    return Rejected(
        common_pb2.TOO_LARGE,
        f"the shard already has the maximum of {leases_max} leases: revoke unused leases, or attach several keys to "
        "one lease",
    )


_TOO_MANY_KEYS = Rejected(
    common_pb2.TOO_LARGE,
    f"a lease can hold at most {DELETE_KEYS_MAX} keys in a shard (DELETE_KEYS_MAX), and a key of more than "
    f"{KEY_UNIT_BYTES} bytes counts as several: attach further keys to another lease",
)
_TOO_MANY_BYTES = Rejected(
    common_pb2.TOO_LARGE,
    f"the keys attached to this lease would need more than {DELETE_BYTES_MAX} bytes of memory to delete when it "
    "ends (about 20,000 keys of 128 bytes): attach further keys to another lease",
)
