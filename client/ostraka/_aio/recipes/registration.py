"""A key that exists while its process runs, and that returns after any fault. DESIGN.md lists the invariants."""

import asyncio
import logging
import math
import warnings
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from types import TracebackType
from typing import Any, Final, Self

from ostraka._aio.sigterm import Cleanup, before_sigterm
from ostraka._aio.watches.watch import Watch
from ostraka._core.announcements import announce
from ostraka._core.calls.failover import LONG_OVERDUE_S
from ostraka._core.leases.held import HeldLease
from ostraka._core.leases.lease import releasing
from ostraka._core.leases.validity import RENEW_AFTER_SHARE
from ostraka._core.state.base import HasCore, core_of
from ostraka._core.state.lifecycle import DENIALS, OUTAGES, LifeCycle
from ostraka._protocol.codec import Bytes, Duration, as_bytes, seconds_of, ttl_of
from ostraka._protocol.key_ranges import next_key
from ostraka._protocol.values import Event, TxnResult
from ostraka._util import process
from ostraka._util.background import shielded
from ostraka._util.clock import Interrupt, interruptible
from ostraka._util.public import public
from ostraka._util.waiting import Backoff, within
from ostraka.errors import ClientClosed, OstrakaError, PermissionDenied, QuotaExceeded, TooLarge, Unauthenticated
from ostraka.txn import Delete, Get, Put, Range, Txn, exists, lease, mod_revision
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.watch_pb2 import WatchRequest

__all__ = ["Registration"]

FIRST_PAUSE_S: Final = 0.5
"""The mean of the random pause before a key is restored. It separates the clients that have lost theirs together."""
PAUSE_MAX_S: Final = 5.0
"""The mean to which that pause grows while the attempts fail."""
CHECK_MAX_S: Final = 10.0
"""The longest interval at which failover checks the node that serves the watch."""

_REJECTIONS: Final = ClientClosed, PermissionDenied, QuotaExceeded, TooLarge, Unauthenticated
"""The errors that `update` raises. It leaves a value to the background task after any other error.

It returns False during an outage, because `Retryable` would promise that the value is never written.
"""

_logger: Final = logging.getLogger("ostraka")


class _State(Enum):
    """The state of a registration's key, as far as the client knows.

        NEW -> STARTING -> REGISTERED <-> UNCONFIRMED, RESTORING or TAKEN
        any state -> CLOSED, which is final

    The background task alternates between a *repair*, which grants the lease and writes the key if necessary, and a
    watch, which ends when the next repair is needed. Only a repair or an `update` leads to REGISTERED. A delete leads
    to RESTORING, and a takeover to TAKEN, even if the key was already waiting for a repair.
    """

    NEW = auto()
    STARTING = auto()
    """No write has been confirmed yet."""
    REGISTERED = auto()
    UNCONFIRMED = auto()
    """The key may still exist, but it needs a repair."""
    RESTORING = auto()
    """The key has been deleted."""
    TAKEN = auto()
    """Another registration or a put has replaced the key."""
    CLOSED = auto()


@public("ostraka.aio")
class Registration:
    """A key that exists while this process runs and can reach the cluster. Get one from `Client.register`.

    After an outage, a pause, a revocation or a delete, the client writes the key again with its latest value. This
    continues until the registration or its client is closed, even if the program keeps no reference to it.
    `bool(registration)` is the same as `registered`.

    Example:
        async with client.register("services/api/7", "10.0.0.7:8080", ttl=10) as registration:
            await registration.update("10.0.0.7:8081")

    Leaving the block closes the registration. An outage is then logged instead of raised, because the key expires
    anyway. So is any other failure to close, if the block has raised an exception.
    """

    _warns_if_dropped = False
    """Whether the program has yet to start or close the registration."""

    def __init__(
        self, client: HasCore, key: Bytes, value: Bytes, ttl: Duration, *, in_background: bool = False
    ) -> None:
        """Create a registration without writing its key. Applications use `Client.register` instead."""
        self._client = client
        self._core = core_of(client)
        self._key = as_bytes(key)
        self._name = f"the registration of {self._key.decode(errors='backslashreplace')!r}"
        self._held = HeldLease(0, self._key, ttl_of(ttl))
        """The key's lease. Its id is drawn at the start, and stays the same when the lease is granted again."""
        self._state = _State.NEW

        self._value = as_bytes(value)
        """The latest value that the program has given."""
        self._written = self._value
        """The value of the last confirmed put."""
        self._written_revision = 0
        """The revision of that put, or 0 before the first one."""
        self._create_revision = 0
        """The key's `create_revision`. If a repair finds a different value, the key was deleted meanwhile."""
        self._detached_revision = 0
        """The revision of the last known write that has removed the key's lease and kept its value, or 0."""
        self._checked_revision = 0
        """The revision at which a transaction has last determined the state."""

        self._writing = asyncio.Lock()
        self._needs_repair = False
        self._watch_interrupt: Interrupt | None = None
        """Ends the background task's watch, so that a repair begins."""
        self._in_background = in_background
        self._life: LifeCycle | None = None
        """Runs the background task. It is None until the start."""
        self._has_sent_put = False
        """Whether the key may have been written, even if no put has been confirmed."""
        self._keeps_alive: object = None
        """An object that must not be garbage collected while the registration runs."""
        self._withdraw_cleanup: Callable[[], None] | None = None
        """Undoes `close_on_sigterm`."""
        self._warns_if_dropped = True

    def __del__(self) -> None:
        if self._warns_if_dropped:
            problem = f"{self._name} was never started, so its key was not written"
            warnings.warn(
                f"{problem}: await client.register(...), or use it in `async with`", RuntimeWarning, stacklevel=2
            )

    def __repr__(self) -> str:
        return f"<ostraka.Registration: {self._name}>"

    def __bool__(self) -> bool:
        return self.registered

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        await self._start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._leaving_block(error):
            await self.close()

    @property
    def registered(self) -> bool:
        """Whether the key exists and belongs to this registration, as far as the client knows."""
        is_alive = not self._core.caller.is_closed and self._held.is_valid(self._core.clock.now())
        return self._state is _State.REGISTERED and is_alive

    @property
    def taken(self) -> bool:
        """Whether another registration or a put has replaced the key. It is written again when it becomes free."""
        return self._state is _State.TAKEN and not self._core.caller.is_closed

    async def update(self, value: Bytes, *, timeout: Duration | None = None) -> bool:
        """Change the key's value, and the value with which it returns after a fault.

        Args:
            value: The new value.
            timeout: The time limit of this call in seconds. The default is the client's timeout.

        Returns:
            True if the cluster has confirmed the value. False if the key is taken, its lease has ended, or the cluster
            is unavailable. The value is then written as soon as that is possible.

        Raises:
            TooLarge, QuotaExceeded, PermissionDenied, Unauthenticated: The registration keeps its previous value.
            RuntimeError: The registration is closed, or has not started.
        """
        core = self._core
        deadline = core.deadline(timeout)
        self._check_started()
        core.caller.bind_loop()

        previous = self._value
        latest = as_bytes(value)
        self._value = latest

        # Unless this call confirms the latest value, the background task must write that value.
        is_settled = False
        try:
            with core.meter.timing("registration_update"):
                await self._write_by(deadline, latest)
            is_settled = self._value is latest
        except _REJECTIONS:
            if self._value is latest:  # Otherwise a concurrent update has replaced the value.
                self._value = previous
            raise
        except OstrakaError:
            return False
        finally:
            if not is_settled:
                self._request_repair()
        return self._state is _State.REGISTERED

    async def close(self) -> None:
        """Delete the key unless it is taken, and stop restoring it. Closing a closed registration has no effect.

        Raises:
            Retryable, OutcomeUnknown: The cluster was unavailable. The key is no longer renewed, and expires.
        """
        self._warns_if_dropped = False
        core = self._core
        if core.caller.is_closed:  # In a forked process, the key and the task belong to the parent.
            return
        if self._state in (_State.NEW, _State.CLOSED):
            self._stop()
            return

        core.caller.bind_loop()
        self._stop()
        removal = core.leasing.begin(self._remove())
        if self._has_sent_put:  # Otherwise the key cannot exist, and only a lease may remain.
            await shielded(removal)

    def close_on_sigterm(self, timeout: Duration = 2.0) -> None:
        """On SIGTERM, close the registration, and then run the signal's previous handler.

        A server is then no longer listed when it begins to drain its requests. Call this after the server has installed
        its own handler. Without a previous handler, the signal ends the process as usual. Python handles signals only
        on the main thread, so on any other thread this logs a warning and has no effect.

        Args:
            timeout: The longest delay of the previous handler in seconds. During an outage, the key expires instead.

        Raises:
            RuntimeError: The registration is closed, or has not started.
        """
        self._check_started()
        loop = self._core.caller.bind_loop()

        def close_and_call(seconds: float, on_done: Callable[[], None]) -> None:
            closing = self._core.watching.callbacks.start(self._close_within(seconds))
            closing.add_done_callback(lambda _: on_done())

        def begin(seconds: float, on_done: Callable[[], None]) -> None:
            if loop.is_running():
                loop.call_soon_threadsafe(close_and_call, seconds, on_done)
            else:
                on_done()

        self._on_sigterm(begin, timeout)

    # -- SIGTERM

    def _on_sigterm(self, begin: Callable[[float, Callable[[], None]], None], timeout: Duration) -> None:
        """Let SIGTERM call the function `begin` of a `Cleanup`, until the registration ends."""
        timeout_s = seconds_of(timeout)
        if not 0 < timeout_s < math.inf:
            raise ValueError(f"timeout must be positive and finite; got {timeout_s}")

        def begin_unless_closed(seconds: float, on_done: Callable[[], None]) -> None:
            process.check_fork()
            if self._core.caller.is_closed:  # In a forked process, the key belongs to the parent.
                on_done()
            else:
                begin(seconds, on_done)

        self._forget_sigterm()
        self._withdraw_cleanup = before_sigterm(Cleanup(begin_unless_closed, timeout_s))
        if self._withdraw_cleanup is None:
            _logger.warning(
                "%s will not be closed on SIGTERM, because this is not the main thread, or because the signal is "
                "ignored or handled outside Python: call close() at shutdown instead",
                self._name,
            )

    def _forget_sigterm(self) -> None:
        withdraw = self._withdraw_cleanup
        self._withdraw_cleanup = None
        if withdraw is not None:
            withdraw()

    async def _close_within(self, seconds: float) -> None:
        """Close the registration, and log a failure. The key's removal continues after the time has passed."""
        clock = self._core.clock
        try:
            has_ended = await within(clock, clock.now() + max(seconds, 0), self.close())
        except OstrakaError as error:
            _logger.warning("%s could not delete its key, which will expire: %s", self._name, error)
            return
        if not has_ended:
            _logger.warning("%s could not delete its key in time, so the key will expire", self._name)

    # -- starting and stopping

    async def _start(self, keeps_alive: object = None) -> None:
        """Begin the writes, unless they have begun. `keeps_alive` is referenced until the registration ends."""
        self._warns_if_dropped = False
        if self._life is None:  # After its start, neither a fork nor the test kit can make it write elsewhere.
            self._core = core_of(self._client)
        self._check_open()
        life = self._life or self._begin(keeps_alive)
        if self._in_background:
            life.start_in_background()
            return

        try:
            with self._core.meter.timing("register"):
                await life.start()
                self._check_open()
        except BaseException:
            if self._state is not _State.CLOSED:
                self._stop()
                self._core.leasing.begin(self._remove())  # The put may have been applied.
            raise

    def _begin(self, keeps_alive: object) -> LifeCycle:
        self._state = _State.STARTING
        self._held.id = self._core.leasing.draw()
        self._keeps_alive = keeps_alive
        self._life = LifeCycle(
            self._name, self._core.watching, self._maintain, pause_s=self._pause_s, release=self._release
        )
        announce(self, Registration._stop, self._core.caller)
        return self._life

    def _stop(self) -> None:
        self._state = _State.CLOSED
        self._core.leasing.keeper.drop(self._held)
        if self._life is not None:
            self._life.stop()

    def _release(self) -> None:
        self._keeps_alive = None
        self._forget_sigterm()

    @contextmanager
    def _leaving_block(self, error: BaseException | None) -> Iterator[None]:
        """Log a failure to close at the end of a `with` block, if it is an outage or would hide the block's `error`."""
        with releasing(raises=error is None, what=self._name):
            try:
                yield
            except OUTAGES as outage:
                _logger.warning("%s could not delete its key, which will expire: %s", self._name, outage)

    def _check_open(self) -> None:
        self._core.caller.check_open()
        self._core.leasing.check_open()
        if self._state is _State.CLOSED:
            raise RuntimeError(f"{self._name} is closed: call register() again")

    def _check_started(self) -> None:
        self._check_open()
        if self._state is _State.NEW:
            raise RuntimeError(f"{self._name} has not started: await it, or use it in `async with`")

    def _change_state(self, state: _State) -> None:
        """Change the state, and report the change."""
        previous = self._state
        if previous in (state, _State.CLOSED):
            return

        self._state = state
        is_loss = previous in (_State.REGISTERED, _State.UNCONFIRMED) and state in (_State.RESTORING, _State.TAKEN)
        if is_loss:
            self._core.meter.count_loss("registration")
        if state is _State.TAKEN:
            _logger.warning(
                "%s was taken over, and waits until the key is free: use one key for each process, even for the "
                "workers of one server, and let callers remove duplicate addresses",
                self._name,
            )
        elif is_loss:
            _logger.warning("%s was lost, and is being restored", self._name)
        elif state is _State.REGISTERED and previous is not _State.STARTING:
            _logger.warning("%s is confirmed again", self._name)

    def _mark_unconfirmed(self, problem: str) -> None:
        """Stop reporting the key as registered, without counting it as lost."""
        if self._state is _State.REGISTERED:
            _logger.warning("%s %s", self._name, problem)
            self._change_state(_State.UNCONFIRMED)

    def _may_reclaim(self, value: bytes) -> bool:
        """Return whether a key that has this value and no lease belongs to this registration."""
        return self._state is not _State.TAKEN and value in (self._written, self._value)

    # -- requests

    async def _grant(self, deadline: float) -> None:
        """Reset the time of the lease if the cluster still has it, and otherwise create it."""
        core = self._core
        held = HeldLease(self._held.id, self._key, self._held.ttl, on_lost=self._on_lost)
        call = core.leasing.call(deadline - core.clock.now())
        await call.grant(held)
        if held.needs_renewal_before_use(core.clock.now()):  # A slow grant has used up much of the TTL.
            await call.grant(held)

        self._check_open()
        core.leasing.keeper.drop(self._held)
        core.leasing.keeper.keep(held)
        self._held = held

    async def _take_over(self, value: bytes, deadline: float) -> None:
        """Put the key unconditionally. The caller has granted the lease, and holds `_writing`."""
        # The read also checks the permission to read, without which the key could never be restored.
        put = Put(self._key, value, lease=self._held.id)
        read = self._read_revisions()
        self._has_sent_put = True
        result = await self._execute(Txn(then=[put, read]), deadline)

        self._create_revision = result[read].kvs[0].create_revision
        self._written = value
        self._written_revision = result.revision
        self._check_open()
        self._change_state(_State.REGISTERED)

    async def _write_by(self, deadline: float, value: bytes) -> None:
        """Call `_write` after the earlier writes have ended."""
        async with interruptible(self._core.clock, deadline), self._writing:
            if self._state is _State.STARTING:  # The lease may not exist yet.
                await self._grant(deadline)
            await self._write(value, deadline)
            return

        # The deadline has interrupted the block above.
        raise self._core.caller.timed_out(f"{self._name} was not updated in time")

    async def _write(self, value: bytes, deadline: float) -> None:
        """Put the key, unless it is taken or already has this value. The caller holds `_writing`."""
        is_first_write = self._written_revision == 0
        if is_first_write:
            await self._take_over(value, deadline)
            return

        key = self._key
        refresh = self._put_if_outdated(value)
        read = self._read_revisions()
        get = Get(key)
        get_if_permanent = Txn([lease(key) == 0], then=[get])

        # In one atomic step, the transaction does this:
        #     if the key is taken: get its value, provided that it has no lease
        #     otherwise:           put the key if it is outdated, and read its revisions
        #
        # A key without this lease is taken, unless it has no lease and the registered value. Such a key would outlive
        # its process, so the next iteration reclaims exactly that revision.
        while True:
            is_taken = [exists(key), lease(key) != self._held.id, mod_revision(key) != self._detached_revision]
            result = await self._execute(Txn(is_taken, then=[get_if_permanent], otherwise=[refresh, read]), deadline)
            if not result.succeeded:  # The key is not taken, so `refresh` has run.
                break

            lookup = result[get_if_permanent]
            permanent = lookup[get] if lookup.succeeded else None
            if permanent is None or not self._may_reclaim(permanent.value):
                self._change_state(_State.TAKEN)
                return
            self._detached_revision = permanent.mod_revision

        if result[refresh].succeeded:
            self._written = value
            self._written_revision = result.revision

        create_revision = result[read].kvs[0].create_revision
        if create_revision != self._create_revision:
            self._change_state(_State.RESTORING)  # This reports a delete that the watch has not delivered.
        self._create_revision = create_revision
        self._change_state(_State.REGISTERED)

    def _put_if_outdated(self, value: bytes) -> Txn:
        """Return a transaction that puts the key, unless the last confirmed put had this value and is still current.

        After an outage, N services would otherwise send N events to each of their callers.
        """
        put = Put(self._key, value, lease=self._held.id)
        if value != self._written:
            return Txn(then=[put])
        return Txn([mod_revision(self._key) != self._written_revision], then=[put])

    async def _remove(self) -> None:
        """Revoke the lease, and delete the key if it is known to have been detached from that lease."""
        await self._core.leasing.call().revoke(self._held)
        if self._detached_revision > self._written_revision:
            is_unchanged = [mod_revision(self._key) == self._detached_revision]
            await self._execute(Txn(is_unchanged, then=[Delete(self._key)]), self._core.deadline(None))

    def _read_revisions(self) -> Range:
        return Range(self._key, next_key(self._key), keys_only=True)

    async def _execute(self, transaction: Txn, deadline: float) -> TxnResult:
        # The client's own methods are not used. They would use the client's current core, which may no longer be that
        # of this registration, and would count as calls of the application.
        command = Command()
        transaction.put_into(command)
        reply = await self._core.writer.write(command, self._key, deadline - self._core.clock.now())
        result = transaction.read(reply.txn)
        self._checked_revision = result.revision
        return result

    # -- the background task

    async def _maintain(self) -> None:
        """Write or repair the key, and then watch it until it needs another repair."""
        assert self._life is not None
        was_lost = self._held.is_lost
        await self._repair()
        self._life.mark_started()

        # After an outage, all clients repair their keys together. The start of a watch needs more requests than a
        # repair and can wait, so it gets further jitter.
        delay_s = self._core.ids.uniform(0, 2 * self._mean_pause_max_s()) if was_lost else 0.0
        await self._watch(delay_s, on_start=self._life.mark_healthy)
        self._life.mark_healthy()

    def _mean_pause_max_s(self) -> float:
        # A pause is at most one renewal interval, so that a key which has survived an outage does not expire after it.
        # With jitter, a pause can be twice as long as its mean.
        return min(PAUSE_MAX_S, self._held.ttl * RENEW_AFTER_SHARE / 2)

    def _pause_s(self, error: OstrakaError | None, failures: int) -> float:
        mean_max_s = self._mean_pause_max_s()
        backoff = Backoff(min(FIRST_PAUSE_S, mean_max_s), mean_max_s, jitter=1.0)
        return backoff.pause_s(failures + 1, self._core.ids)

    async def _repair(self) -> None:
        """Make one attempt to establish the lease and the key."""
        self._core.leasing.check_open()
        self._needs_repair = False
        deadline = self._core.deadline(None)
        await self._grant(deadline)
        async with self._writing:
            # In a repair, the grant and the write each have a timeout. At the start, they share one.
            if self._state is not _State.STARTING:
                deadline = self._core.deadline(None)
            value = self._value
            try:
                await self._write(value, deadline)
            except TooLarge:
                # This value was given during an outage, and would keep the key from ever returning.
                if self._value is value:
                    self._value = self._written
                raise
            except DENIALS:
                self._mark_unconfirmed("has no access to its key")  # The lease alone does not show that the key exists.
                raise

    async def _watch(self, delay_s: float, on_start: Callable[[], None]) -> None:
        """Wait until the lease or the key may need a repair. The watch starts after `delay_s`, but misses nothing."""
        if self._needs_repair:
            return

        core = self._core
        request = WatchRequest(key=self._key, after_revision=self._checked_revision)
        # Every process of a fleet has such a watch, and each check of its node is an RPC. At the usual interval, those
        # checks would cost more than the renewals. The renewals have their own checks, so a frozen node delays only
        # the report of a delete or a takeover.
        check_s = min(max(LONG_OVERDUE_S, self._held.ttl), CHECK_MAX_S)
        watch = Watch(lambda: core.watching, request, core.timeout, _check_s=check_s, _subject=self._name)
        self._watch_interrupt = interruptible()
        try:
            async with self._watch_interrupt:
                await core.caller.pause(core.clock.now() + delay_s)
                await watch
                on_start()
                async for event in watch:
                    if event.revision > self._checked_revision:
                        self._on_change(event)
                    if self._needs_repair:
                        return
        finally:
            await watch.close()

    def _on_change(self, event: Event) -> None:
        """Update the state after a change of the key, and decide whether it needs a repair."""
        if event.kind == "delete":
            self._change_state(_State.RESTORING)
        elif event.lease == self._held.id:
            if event.value == self._value:  # The key is as it should be.
                return
            if not self._writing.locked():  # Otherwise the event may precede the response to an earlier update.
                self._mark_unconfirmed(
                    "was changed by another write, and gets its value back: use update() to change it"
                )
        elif not event.lease and self._may_reclaim(event.value):
            self._detached_revision = event.revision
            self._mark_unconfirmed("was changed to a permanent key, and gets its lease back")
        elif self._state is _State.TAKEN:  # The key still belongs to another writer.
            return
        else:
            self._change_state(_State.TAKEN)  # The late response to an update could undo this, so a repair confirms it.
        self._needs_repair = True

    def _on_lost(self) -> None:
        """Handle the loss of the lease."""
        if self._core.leasing.is_closed:  # The client revokes the lease.
            self._stop()
            return
        self._mark_unconfirmed("could not renew its lease, and will check whether its key still exists")
        self._request_repair()

    def _request_repair(self) -> None:
        self._needs_repair = True
        if self._watch_interrupt is not None:
            self._watch_interrupt.fire()
