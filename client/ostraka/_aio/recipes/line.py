"""The FIFO line of contenders on which the semaphore, the read-write lock and the barrier are built.

A *contender* is a caller that holds the recipe or waits for it. It has one key in the line, which is attached to the
lease of a lock with the same name.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from ostraka._aio.store import Store
from ostraka._core.leases.acquisition import Acquisition
from ostraka._core.leases.held import HeldLease
from ostraka._core.leases.lease import RETRY_PAUSE_S, Leasing, describe
from ostraka._core.state.base import core_of
from ostraka._protocol.codec import Bytes, SortBy, as_bytes, owner_name
from ostraka._protocol.line_order import frontier_of, in_joining_order
from ostraka._protocol.recipe_keys import Family
from ostraka._protocol.recipe_names import recipe_prefix
from ostraka._protocol.values import KeyValue
from ostraka._util.clock import interruptible
from ostraka.errors import (
    AnswerLost,
    Compacted,
    Fenced,
    InvalidRequest,
    LockError,
    NoSuchLease,
    OstrakaError,
    Retryable,
)
from ostraka.txn import Increment, Operation, Put, Range, value
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lock_pb2 import ProclaimRequest


def count_of(number: int, name: str) -> int:
    """Validate the number of holders or parties that was passed as the argument `name`."""
    if isinstance(number, bool) or not isinstance(number, int):
        raise TypeError(f"{name} must be an int; got {number!r:.100}")
    if number < 1:
        raise ValueError(f"{name} must be at least 1; got {number}")
    return number


@dataclass(frozen=True)
class Line:
    """Identifies the line of one recipe."""

    store: Store
    kind: str
    name: str
    prefix: bytes
    terms: bytes
    """The setting on which all contenders must agree, such as `limit=3`. It is the value of their keys."""

    @classmethod
    def of(cls, store: Store, kind: str, name: Bytes, terms: bytes = b"") -> Line:
        """Return the line of the recipe with this kind and name. Raises ValueError if the name is empty."""
        return cls(store, kind, as_bytes(name).decode(errors="backslashreplace"), recipe_prefix(kind, name), terms)

    @property
    def leasing(self) -> Leasing:
        """The object that manages the client's leases."""
        return core_of(self.store).leasing

    @property
    def contenders(self) -> bytes:
        """The prefix of the contenders' keys."""
        return self.prefix + Family.CONTENDERS.start

    @property
    def markers(self) -> bytes:
        """The prefix of the keys by which the contenders in a long line find their neighbors (`backlog.py`)."""
        return self.prefix + Family.MARKERS.start

    async def read(self, timeout: float | None = None) -> Collection[KeyValue]:
        """Return the keys and values of all contenders, from one snapshot."""
        contenders = Range(prefix=self.contenders)
        result = await self.store.txn(then=[contenders], timeout=timeout)
        return result[contenders].kvs

    async def labels(self) -> dict[bytes, str]:
        """Return the label of each contender by its key, in the order of joining."""
        rows = await self.read()
        locks = await asyncio.gather(*(describe(self.leasing, row.key) for row in rows))
        owners = {info.name: info.holder for info in locks if info.HasField("holder")}
        return {row.key: owner_name(owners[row.key].by) for row in in_joining_order(self.contenders, rows, owners)}

    def disagreement(self, theirs: bytes) -> LockError:
        """Return the error for a contender whose terms differ from those of the contenders in the line."""
        return LockError(
            f"{self.kind} {self.name!r} is in use with {theirs.decode(errors='replace')}, but this object has "
            f"{self.terms.decode()}: pass the same value everywhere, or wait until it is no longer in use",
            lock_name=self.name,
        )


@dataclass
class Place:
    """Records a contender's lease, ticket and predecessors."""

    held: HeldLease
    """The lease of the contender's own lock, whose name is the contender's key."""
    lock_token: int
    ticket: int
    """The contender's number, which is higher than that of every earlier contender."""
    keys: set[bytes]
    """The keys of this contender and its predecessors, except for those that are known to be deleted."""
    is_partial: bool
    """Whether the line was too long to read, so that `keys` has only some predecessors."""


class Contention[Won](Acquisition[Won]):
    """One call that waits in a line. Each attempt joins at the end of the line, with a new key."""

    def __init__(self, line: Line, role: bytes, ttl: float, label: str, limit: float) -> None:
        """Prepare the call. `role` becomes a part of the contender's key."""
        # The name of the lock is still empty, because `_in_line` draws a new one for each attempt.
        super().__init__(line.leasing, b"", ttl, label, limit, queues=False)
        self._line = line
        self._store = line.store
        self._stem = line.contenders + role
        """The prefix that the keys of all attempts of this call share."""
        self._blockers = line.contenders
        """The prefix of the keys of the contenders that can keep this one waiting."""
        self._keys_max: int | None = None
        """The number of those keys that a join reads, or None for all."""
        self._joined_at = 0
        """If not 0, the predecessors are exactly the contenders whose keys were created up to this revision."""
        shard_of = line.leasing.caller.router.shard_of
        self._is_divided = shard_of(line.contenders) != shard_of(line.contenders + b"\xff")
        """Whether the keys of the contenders are known to span shards."""

    @asynccontextmanager
    async def _in_line(self) -> AsyncIterator[Place | None]:
        """Join the line, and renew the contender's lease during the block. Yield None if the attempt has failed."""
        self._name = b"%b%016x" % (self._stem, self._leasing.draw())
        self._joined_at = 0
        taken = await self._take_lock()
        if taken is None:
            yield None
            return

        held, lock_token = taken
        with self._renewing(held):
            yield await self._join(held, lock_token)
        self._leasing.check_open()

    @contextmanager
    def _renewing(self, held: HeldLease) -> Iterator[None]:
        self._leasing.keeper.keep(held)
        try:
            yield
        finally:
            self._leasing.keeper.drop(held)

    async def _join(self, held: HeldLease, lock_token: int) -> Place | None:
        """Take a ticket, put this contender's key and read its predecessors atomically.

        Returns None if the attempt has failed. Raises LockError if the contenders in the line have other terms.
        """
        if not self._is_divided:
            try:
                return await self._send_join(held, lock_token)
            except InvalidRequest:  # The client has missed a split. Any other cause fails the next request too.
                self._is_divided = True
        return await self._send_join(held, lock_token)

    async def _send_join(self, held: HeldLease, lock_token: int) -> Place | None:
        line = self._line
        ticket = Increment(line.prefix + Family.TICKETS.start)
        if self._is_divided:
            contenders = Range(prefix=line.contenders, keys_only=True, without_count=True)
        else:
            contenders = Range(prefix=self._blockers, limit=self._keys_max, keys_only=True, without_count=True)

        # Nodes sort by revision only within one shard, so they reject the join if the client has missed a split.
        sort_by: SortBy = "key" if self._is_divided else "create"
        first_contender = Range(prefix=line.contenders, limit=1, sort_by=sort_by, without_count=True)
        joining: list[Operation[Any]] = [ticket, Put(held.key, line.terms, lease=held.id), contenders]
        try:
            result = await self._store.txn(
                [value(prefix=line.contenders) != line.terms],  # This is false for an empty line.
                then=[first_contender],
                otherwise=joining,
                fence=(held.key, lock_token),
                timeout=self._request_s(),
            )
        except Fenced, NoSuchLease, AnswerLost:
            return None

        have_other_terms = result.succeeded
        if have_other_terms:
            raise line.disagreement(result[first_contender].kvs[0].value)

        rows = result[contenders].kvs
        if self._is_divided:
            with suppress(OstrakaError):  # Admission does not need the frontier, so the contender keeps its place.
                await self._publish_frontier(lock_token, [row for row in rows if row.key != held.key])
        keys = {held.key, *(row.key for row in rows)}
        return Place(held, lock_token, result[ticket], keys, is_partial=result[contenders].more)

    async def _publish_frontier(self, lock_token: int, predecessors: Collection[KeyValue]) -> None:
        """Record this contender's place for the listings, which cannot compare the revisions of different shards."""
        prefix = self._line.contenders
        scan = self._store.range(prefix=prefix, limit=1, keys_only=True, timeout=self._request_s())
        async for _ in scan:
            pass
        assert scan.position is not None

        frontier = frontier_of(prefix, predecessors, scan.position)
        request = ProclaimRequest(name=self._name, token=lock_token, value=frontier)
        await self._leasing.write(Command(proclaim=request), self._name, self._request_s())

    def _can_wait(self, place: Place) -> bool:
        now = self._clock.now()
        return now < self._deadline and place.held.is_valid(now)

    async def _wait_until(self, place: Place, is_ready: Callable[[Collection[bytes]], bool]) -> bool:
        """Wait until `is_ready(place.keys)`. Return False if the deadline passes or the lease is lost first.

        The keys of the contenders that leave the line meanwhile are removed from `place.keys`.
        """
        if not is_ready(place.keys) and self._can_wait(place):
            async with interruptible(self._clock, self._deadline) as interrupt:
                place.held.on_lost = interrupt.fire
                while not is_ready(place.keys):
                    try:
                        await self._follow(place.keys, is_ready)
                    except Retryable, Compacted:  # The contender keeps its place, and reads the line again.
                        await self._leasing.caller.pause(self._clock.now() + RETRY_PAUSE_S)
        return is_ready(place.keys)

    async def _follow(self, keys: set[bytes], is_ready: Callable[[Collection[bytes]], bool]) -> None:
        """Remove the deleted keys from `keys` until `is_ready(keys)`."""
        prefix = self._line.contenders
        try:
            scan = self._store.range(prefix=prefix, create_revisions=(None, self._joined_at or None), keys_only=True)
            rows = [row async for row in scan]
        except InvalidRequest:  # The line has been split since the join, and nodes filter only within one shard.
            scan = self._store.range(prefix=prefix, keys_only=True)
            rows = [row async for row in scan]

        # The join may have read only some predecessors. After a split, both shards continue above its revision.
        keys |= {row.key for row in rows if row.create_revision <= self._joined_at}
        keys &= {row.key for row in rows}

        watch = self._store.watch(prefix=prefix, after=scan.position, only="delete", ordered=False)
        try:
            while not is_ready(keys):
                keys -= {event.key for event in await watch.poll_revision()}
        finally:
            await watch.close()
