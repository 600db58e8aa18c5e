"""Reserves the keys of a transaction, so that it waits for its turn instead of conflicting again.

Rule 1. A reservation is only a hint. The compares of the commit decide whether a transaction is correct.
Rule 2. A transaction waits for keys only if they sort after all keys that it holds. To wait for any others, it releases
its keys and uses a new id, so transactions never wait for each other in a cycle.
Rule 3. A wait ends early enough to leave time for the commit and its response.
Rule 4. A reservation is renewed until it ends, but not beyond the deadline of the call that made it.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Container, Iterable
from contextlib import suppress
from typing import Final, TypeAlias

from ostraka._calls.caller import Caller
from ostraka._codec import key_value
from ostraka._shared.background import Background
from ostraka.clock import Clock
from ostraka.errors import Aborted, DeadlineExceeded, NotUpgraded, OstrakaError, Permanent
from ostraka.txn import Compare
from ostraka.v1.common_pb2 import ErrorDetail
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.reservation_pb2 import ReservationRequest, ReservedKey, ReserveResponse
from ostraka.values import KeyValue

RESERVATIONS_LEVEL: Final = 12
"""The feature level from which shards have reservations."""
RENEW_INTERVAL_S: Final = 0.25
"""The interval between the renewals of a reservation, which expires after one second."""
KEYS_MAX: Final = 512
"""The number of keys and ranges that the nodes accept in one request."""
COMMIT_SHARE: Final = 0.25
COMMIT_MAX_S: Final = 0.6
"""The share of its timeout, and the maximum time, that a transaction keeps for its commit when it waits."""
DENIED_PAUSE_S: Final = 0.05
"""The maximum pause after a request that has reserved nothing, because of a limit or an expiry."""

READS, WRITES = 1, 2
_USES: Final = {READS: ReservedKey.READ, WRITES: ReservedKey.WRITE, READS | WRITES: ReservedKey.UPDATE}

Footprint: TypeAlias = dict[tuple[bytes, bytes], int]
"""The use (`READS`, `WRITES` or both) of each key and range. A single key has the range end b""."""
Values: TypeAlias = dict[bytes, KeyValue | None]


class CommitCompares(list[Compare]):
    """The compares of a commit that yields to reservations. They carry its own reservation through `Client.txn`."""

    def __init__(self, compares: Iterable[Compare], reservation: int | None) -> None:
        super().__init__(compares)
        self.reservation = reservation


class Reserver:
    """Sends the requests for the reservations of one client."""

    def __init__(self, caller: Caller, clock: Clock, rng: random.Random, timeout: float) -> None:
        self.caller = caller
        self.clock = clock
        self.rng = rng
        self.timeout = timeout
        """The client's default timeout."""
        self._client = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._background = Background()

    def new_id(self) -> int:
        """Return a random id. On the wire, 0 means none."""
        return self.rng.getrandbits(64) or 1

    async def move_to_loop(self) -> None:
        """Continue on the event loop, if the call began on its caller's thread."""
        if (direct := self.caller.direct.current()) is not None:
            await direct.hand_over()

    async def reserve(self, reservation: int, keys: Footprint, timeout: float, *, no_wait: bool) -> ReserveResponse:
        """Reserve keys and read them. Raises OstrakaError within `timeout` seconds."""
        self._loop = self.caller.check_loop()
        self._client = self._client or self.new_id()

        command = Command()
        request = command.reserve
        request.reservation, request.client, request.no_wait = reservation, self._client, no_wait
        for (key, range_end), use in keys.items():
            request.keys.add(key=key, range_end=range_end, use=_USES[use])
        return (await self.caller.call(command.SerializeToString(), min(keys)[0], write=False, timeout=timeout)).reserve

    def notify(self, kind: str, reservation: int, keys: Footprint) -> None:
        """Renew or release a reservation in the background. Any thread may call this. A failure costs only time."""
        if self._loop is None or self.caller.is_closed:
            return
        try:
            is_on_loop = asyncio.get_running_loop() is self._loop
        except RuntimeError:
            is_on_loop = False

        if is_on_loop:
            self._background.start(self._notify(kind, reservation, keys))
        else:
            with suppress(RuntimeError):  # The loop has been closed.
                self._loop.call_soon_threadsafe(self.notify, kind, reservation, keys)

    async def close(self, timeout: float) -> None:
        """Give the releases that are in flight `timeout` seconds to arrive."""
        if self._loop is not None:
            await self.caller.pause(self.clock.now() + timeout, asyncio.ensure_future(self._background.ended()))

    async def ended(self) -> None:
        """Wait until all background requests have ended. Close the caller first, which ends them."""
        await self._background.ended()

    async def _notify(self, kind: str, reservation: int, keys: Footprint) -> None:
        request = ReservationRequest(reservation=reservation)
        for key, range_end in keys:
            request.keys.add(key=key, range_end=range_end)
        data = Command(**{kind: request}).SerializeToString()  # type: ignore[arg-type]
        with suppress(OstrakaError):
            await self.caller.call(data, min(keys)[0], write=False, timeout=4 * RENEW_INTERVAL_S)


class Reservation:
    """The reserved keys of one transaction, through all runs of its function."""

    def __init__(self, reserver: Reserver, timeout: float | None) -> None:
        """Create a reservation that has no keys. `timeout` is the transaction's, and None stands for the default."""
        self.reserver = reserver
        self.values: Values | None = None
        """The values for the next run of the function, if the keys were reserved after the last run had conflicted."""
        self.conflicts = 0
        self.conflict_key = b""
        """The number of runs that have conflicted, and the key of the latest conflict if it is known."""
        self._timeout = timeout or reserver.timeout
        self._id = 0
        self._keys: Footprint = {}
        """Everything that was requested under `_id`. It is replaced instead of changed."""
        self._is_holding = False
        """Whether a request under `_id` has its response. Until then, the nodes keep the place without renewals."""
        self._renew_until = 0.0
        self._has_waited = False
        self._is_disabled = False
        self._requesting: asyncio.Lock | None = None

    @property
    def is_supported(self) -> bool:
        """Whether the cluster has reservations, and has not rejected one of this transaction for good."""
        return self.reserver.caller.router.feature_level >= RESERVATIONS_LEVEL and not self._is_disabled

    def deadline(self, timeout: float | None) -> float:
        """Return the time at which a call with this timeout ends, if it begins now."""
        return self.reserver.clock.now() + (self.reserver.timeout if timeout is None else timeout)

    def for_commit(self, deadline: float) -> int | None:
        """Return the value of `TxnRequest.reservation`. Raises Aborted if waiting has left too little time."""
        if self._has_waited and deadline - self.reserver.clock.now() < self._commit_s / 2:
            raise self.out_of_time()
        return self._id if self.is_supported else None

    async def add(self, keys: Iterable[bytes], deadline: float) -> Values:
        """Reserve keys for an update, and return those of their values that the request has read.

        A key that cannot be waited for is read without being reserved. Raises Aborted if the wait takes too long.
        """
        reserver = self.reserver
        await reserver.move_to_loop()
        if not reserver.caller.router.feature_level:
            await reserver.caller.wait_for_first_refresh(deadline - self._commit_s)

        self._requesting = self._requesting or asyncio.Lock()
        async with self._requesting:  # The nodes accept one request at a time for each reservation.
            new = {(key, b""): READS | WRITES for key in keys if (key, b"") not in self._keys}
            if not new or not self.is_supported or len(self._keys) + len(new) > KEYS_MAX:
                return {}
            is_in_order = all(not end and key < min(new)[0] for key, end in self._keys)
            has_time = reserver.clock.now() < deadline - self._commit_s
            try:
                _, values = await self._request(new, deadline, no_wait=not (is_in_order and has_time))
            except NotUpgraded:
                self._is_disabled = True
                return {}
        return values

    async def replace(self, keys: Footprint, deadline: float, *, was_rejected: bool) -> Values:
        """Reserve the keys of a run that has conflicted, and return those of their values that are known.

        `was_rejected` means that its commit has met another reservation. Raises Aborted if the wait takes too long.
        """
        clock = self.reserver.clock
        if clock.now() >= deadline - self._commit_s:
            raise self.out_of_time()
        if not keys or len(keys) > KEYS_MAX:
            self._disable()
            return {}

        try:
            if not was_rejected and _covers(self._keys, keys):  # A plain write has won. The place is kept.
                is_granted, values = await self._request(self._keys, deadline, no_wait=True)
                if is_granted:
                    return values

            # The keys of earlier runs stay included, so that a function whose keys vary gets all of them in the end.
            union = self._keys | {each: use | self._keys.get(each, 0) for each, use in keys.items()}
            self.release()
            is_granted, values = await self._request(union if len(union) <= KEYS_MAX else keys, deadline, no_wait=False)
        except Permanent:  # The commit reports the same problem, if it has it.
            self._disable()
            return {}

        if not is_granted:
            self.release()
            await clock.sleep(self.reserver.rng.uniform(0, min(DENIED_PAUSE_S, self._commit_s / 4)))
            return {}
        return values

    def committed(self, keys: Container[tuple[bytes, bytes]]) -> None:
        """Record a successful commit, which has ended the reservation in every shard that has one of `keys`."""
        if all(each in keys for each in self._keys):
            self._id, self._keys = 0, {}

    def release(self) -> None:
        """Give up all keys, without waiting for a response. Any thread may call this."""
        reservation, keys = self._id, self._keys
        self._id, self._keys = 0, {}
        if reservation and keys:
            self.reserver.notify("release_reservation", reservation, keys)

    def out_of_time(self) -> Aborted:
        """Return the exception for a transaction whose time has run out."""
        if self.conflicts:
            return self.aborted(
                f"the transaction conflicted with other writes {self.conflicts} times in {self._timeout:g} s"
            )
        if self._has_waited:
            return self.aborted(
                f"the transaction waited for other transactions, and ran out of its {self._timeout:g} s"
            )
        return self.aborted(f"the transaction function exceeded its timeout of {self._timeout:g} s")

    def aborted(self, why: str) -> Aborted:
        """Return an exception that names the key of the latest conflict, if that is known."""
        if not self.conflict_key:
            return Aborted(why)
        shown = self.conflict_key[:100].decode(errors="backslashreplace")
        return Aborted(f'{why}; the conflict was on the key "{shown}"', detail=ErrorDetail(key=self.conflict_key))

    @property
    def _commit_s(self) -> float:
        return min(COMMIT_MAX_S, COMMIT_SHARE * self._timeout)

    def _disable(self) -> None:
        self.release()
        self._is_disabled = True

    async def _request(self, keys: Footprint, deadline: float, *, no_wait: bool) -> tuple[bool, Values]:
        """Add keys to the reservation. Return whether all of them were granted, and the values that were read."""
        reserver = self.reserver
        if not self._id:
            self._id = reserver.new_id()
            self._is_holding = False
            self._schedule_renewal(self._id)
        self._keys = self._keys | keys  # This comes first, so that a request that fails or is cancelled is released.
        self._renew_until = deadline
        self._has_waited |= not no_wait

        timeout = deadline - reserver.clock.now() - (0 if no_wait else self._commit_s)
        try:
            response = await reserver.reserve(self._id, keys, timeout, no_wait=no_wait)
        except BaseException as error:
            self.release()
            if type(error) is DeadlineExceeded and not no_wait:
                self.conflict_key = error.detail.key or self.conflict_key
                raise self.out_of_time() from error
            raise

        self._is_holding = True
        read = (key for (key, range_end), use in keys.items() if use & READS and not range_end)
        values: Values = {} if response.more else dict.fromkeys(read)
        values.update((kv.key, key_value(kv)) for kv in response.kvs)
        return response.granted, values

    def _schedule_renewal(self, reservation: int) -> None:
        clock = self.reserver.clock
        clock.call_at(clock.now() + RENEW_INTERVAL_S, lambda: self._renew(reservation))

    def _renew(self, reservation: int) -> None:
        keys = self._keys
        if self._id != reservation or not keys or self.reserver.caller.is_closed:
            return
        if self.reserver.clock.now() >= self._renew_until:
            return self.release()
        if self._is_holding:
            self.reserver.notify("renew_reservation", reservation, keys)
        self._schedule_renewal(reservation)


def _covers(reserved: Footprint, keys: Footprint) -> bool:
    return all(reserved.get(each, 0) & use == use for each, use in keys.items())
