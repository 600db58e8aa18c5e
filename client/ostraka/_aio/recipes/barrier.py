"""A reusable barrier for asyncio."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from ostraka._aio.recipes.line import Contention, Line, Place, count_of
from ostraka._aio.store import Store
from ostraka._core.leases.acquisition import release
from ostraka._core.leases.held import HeldLease
from ostraka._core.leases.lease import RETRY_PAUSE_S
from ostraka._core.leases.waits import CancellableWaits, limit_of
from ostraka._protocol.codec import Bytes, Duration, ttl_of
from ostraka._protocol.recipe_keys import Family
from ostraka._util.public import public
from ostraka.errors import AnswerLost, OstrakaError, OutcomeUnknown, Retryable, WaitCancelled
from ostraka.txn import Delete, Get, Operation, Put, Range, exists

__all__ = ["Barrier"]

PARTIES_MAX: Final = 64
"""Opening a barrier takes two operations for each party, and a transaction has at most 128 by default."""
PASS_TTL_S: Final = 24 * 3600.0
"""The time for which the cluster remembers that a party has passed, if the party does not collect that result.

A pass does not use the party's lease, so a party that loses its lease just after the barrier has opened still passes.
"""

_ANY_OWNER: Final = 0
"""Makes `release` remove the current holder of a key, without comparing its id."""
_NO_OWNER: Final = 0
"""The owner of an acquisition that has no lock to release."""


@public("ostraka.aio")
class Barrier:
    """A named barrier that opens each time `parties` callers are waiting at it. Get one from `Client.barrier`.

    Callers pass in the order of their arrival, in rounds of exactly `parties`. Threads and tasks can share one object,
    and each call of `wait` is one party.

    Example:
        await client.barrier("shards-loaded", 3).wait(timeout=60)
    """

    def __init__(self, store: Store, name: Bytes, parties: int, ttl: Duration, label: str) -> None:
        """Create a handle for a barrier. Applications use `Client.barrier` instead."""
        if count_of(parties, "parties") > PARTIES_MAX:
            raise ValueError(f"parties must be at most {PARTIES_MAX}; got {parties}")
        self._parties = parties
        self._line = Line.of(store, "barrier", name, b"parties=%d" % parties)
        self._ttl = ttl_of(ttl)
        self._label = label
        self._waits = CancellableWaits()

    def __repr__(self) -> str:
        return f"<ostraka barrier {self.name!r} of {self._parties}{', waiting' if self._waits else ''}>"

    @property
    def name(self) -> str:
        """The name of the barrier."""
        return self._line.name

    @property
    def parties(self) -> int:
        """The number of callers that pass together."""
        return self._parties

    async def wait(self, timeout: Duration | None = None) -> int:
        """Wait until enough parties have arrived. The call keeps trying during an outage.

        A call that times out or is ended by `cancel` first leaves the barrier, which can take up to twice the client's
        timeout during an outage. If the barrier has opened for it in the meantime, it returns normally.

        Args:
            timeout: The maximum number of seconds to wait. By default there is no limit. With 0 or less, the call
                passes only if it completes a round.

        Returns:
            The round's token. All parties of a round get the same token, which is higher than that of earlier rounds.

        Raises:
            TimeoutError: Too few parties arrived in time. The caller was not counted in any round.
            WaitCancelled: `cancel` was called. The caller was not counted in any round.
            LockError: Other parties are waiting with a different value of `parties`.
            Retryable: The cluster was unavailable. The caller was not counted in any round.
            OutcomeUnknown: The cluster was unavailable, and other parties may have passed with the caller.
        """
        limit = limit_of(timeout, "timeout")
        arrival = _Arrival(self._line, self._parties, self._ttl, self._label, limit)
        with arrival.in_progress():
            token = await self._pass_or_leave(arrival)
        if token is None:
            raise TimeoutError(f"fewer than {self._parties} parties arrived at barrier {self.name!r} in {limit:g} s")
        return token

    async def _pass_or_leave(self, arrival: _Arrival) -> int | None:
        """Return the round's token, or None if the time has run out and the party has left the line."""
        try:
            async with self._waits.cancellable("barrier", self.name):
                token = await arrival.run()
        except Retryable, OutcomeUnknown, WaitCancelled:
            # The barrier may have opened for this party just before its wait ended.
            token = await arrival.settle()
            if token is None:
                raise

        if token is None:  # The time has run out, but the barrier may have opened just before that.
            token = await arrival.settle()
        return token

    def cancel(self) -> None:
        """End the waits of all threads and tasks on this object, as `Lock.cancel` does."""
        self._waits.cancel()


class _Arrival(Contention[int]):
    """One call of `Barrier.wait`. Its result is the round's token.

    The party that completes a round removes all its parties from the line, and puts a *pass* for each of them. A pass
    is a key with the round's token, from which a party learns that the barrier has opened for it.
    """

    def __init__(self, line: Line, parties: int, ttl: float, label: str, limit: float) -> None:
        leasing = line.leasing
        # A key has one random id for the client and one for the call, so `_remove_abandoned` finds the client's calls.
        client_id = leasing.name or leasing.draw()
        leasing.name = client_id  # The client's later waits use the same id.
        call_id = leasing.draw()
        client_prefix = b"%016x-" % client_id
        super().__init__(line, client_prefix + b"%016x-" % call_id, ttl, label, limit)
        self._own_prefix = line.contenders + client_prefix
        """The prefix of the keys of all waits of this client."""
        self._parties = parties
        self._unsettled: HeldLease | None = None
        """The lease of the latest attempt that may have joined the line, or None once its pass has been looked up."""

    @property
    def _own_key(self) -> bytes:
        """This party's key in the line, which is also the name of its lock."""
        return self._name

    @contextmanager
    def in_progress(self) -> Iterator[None]:
        """Keep the client's other waits from removing this one as abandoned during the block, and then withdraw it."""
        arrivals = self._line.leasing.arrivals
        arrivals.add(self._stem)
        try:
            yield
        finally:
            arrivals.discard(self._stem)
            self.withdraw()

    async def settle(self) -> int | None:
        """Leave the line, and return the round's token if the barrier has opened for this party."""
        held = self._unsettled
        if held is None:
            return None

        # No round can include a party after its release, so the pass that it then reads is final.
        try:
            await release(self._leasing, held.key, held.id)
            self._owner = _NO_OWNER  # The lock is released, so `withdraw` has nothing to do.
            return await self._collect(timeout=None)
        except (Retryable, OutcomeUnknown) as error:
            raise OutcomeUnknown(f"barrier {self._line.name!r} may have opened for this party: {error.why}") from error

    async def _remove_abandoned(self) -> None:
        """Release the places of this client's waits that have ended, because they would count as other parties."""
        own = Range(prefix=self._own_prefix, keys_only=True)
        result = await self._store.txn(then=[own], timeout=self._request_s())
        for row in result[own].kvs:
            stem = row.key[: len(self._stem)]  # All stems have the same length, because both ids have 16 digits.
            if stem not in self._leasing.arrivals:
                await release(self._leasing, row.key, _ANY_OWNER, "abandoned wait at a barrier", self._request_s())

    async def _join(self, held: HeldLease, lock_token: int) -> Place | None:
        self._unsettled = held
        return await super()._join(held, lock_token)

    async def _attempt(self) -> int | None:
        token = await self._collect(self._request_s())  # The previous attempt may have passed.
        if token:
            return token

        await self._remove_abandoned()
        async with self._in_line() as place:
            if place is not None:
                await self._wait_in_line(place)
        return None  # The next attempt, or `settle`, finds out whether this party has passed.

    async def _wait_in_line(self, place: Place) -> None:
        """Wait until this party has left the line or cannot wait any longer. Open the barrier if it is the last one."""
        while await self._wait_until(place, self._must_act):
            has_left = self._own_key not in place.keys
            if has_left:
                return

            try:
                await self._open(place)
            except Retryable, OutcomeUnknown, AnswerLost:
                # Repeating `_open` is safe. If it was applied, the keys are gone, so its condition fails the next time.
                if not self._can_wait(place):
                    return
                await self._leasing.caller.pause(self._clock.now() + RETRY_PAUSE_S)

    def _must_act(self, keys: Collection[bytes]) -> bool:
        """Return whether this party has left the line, or is the one that completes a round."""
        return self._own_key not in keys or len(keys) == self._parties

    async def _open(self, place: Place) -> None:
        """Let this party and its predecessors pass if all of them are still in the line, and update `place`."""
        keys = sorted(place.keys)
        round_token = place.ticket
        passing: list[Operation[Any]] = [Delete(key) for key in keys]
        passing += [Put(self._pass_of(key), str(round_token), ttl=PASS_TTL_S) for key in keys]
        contenders = Range(prefix=self._line.contenders, keys_only=True)
        all_waiting = [exists(key) for key in keys]
        result = await self._store.txn(all_waiting, then=passing, otherwise=[contenders], timeout=self._request_s())

        if result.succeeded:
            place.keys.clear()
        else:
            place.keys &= {row.key for row in result[contenders].kvs}

    async def _collect(self, timeout: float | None) -> int | None:
        """Read and discard the pass of the latest attempt, and return its token, or None if there is no pass.

        That attempt must have left the line.
        """
        if self._unsettled is None:
            return None
        key = self._pass_of(self._unsettled.key)
        get = Get(key)
        result = await self._store.txn(then=[get], timeout=timeout)
        self._unsettled = None
        found = result[get]
        if found is None:
            return None

        self._leasing.begin(self._discard(key))
        return int(found.value)

    async def _discard(self, key: bytes) -> None:
        with suppress(OstrakaError):  # The pass then expires.
            await self._store.txn(then=[Delete(key)])

    def _pass_of(self, key: bytes) -> bytes:
        return self._line.prefix + Family.PASSES.start + key.removeprefix(self._line.contenders)
