"""Verifies a node's stores after a start, most of them while their replicas already vote (see `DESIGN.md`)."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial

from ostraka._util.clock import Clock
from ostraka._util.waiting import until
from ostraka_server.base.logging_setup import fields
from ostraka_server.base.runner import Runner
from ostraka_server.replica.disk.directory.storage import Storage
from ostraka_server.replica.disk.log import AcceptorLog
from ostraka_server.replica.disk.store import ConnectionFactory, DamagedStore, Owner, Store, Unconverted
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.rules.machine import KEY_RANGE_RECORD, Machine
from ostraka_server.rules.machine.configuration import CONFIGURATION_RECORD
from ostraka_server.rules.machine.lease.leases import KEY_PREFIX as LEASE_KEY_PREFIX
from ostraka_server.rules.machine.lease.leases import PREFIX as LEASE_PREFIX

THREADS_MAX = 4
"""The number of stores that are verified concurrently."""

INTERRUPT_INTERVAL_S = 0.01
"""How often a scan that must end is interrupted. SQLite ignores an interrupt between two statements."""

log = logging.getLogger("ostraka.group")


def set_aside_if_damaged(factory: ConnectionFactory, owner: Owner) -> bool:
    """Convert and verify a store, and rename it if it is damaged. Return whether it was. This blocks.

    The new, empty store is filled from the log, or from a snapshot if the log has been truncated.
    """
    factory.clean()
    try:
        Store.open(factory, owner).close()
    except DamagedStore as damage:
        log_damage(owner.group, damage)
        factory.set_aside()
        return True
    return False


def log_damage(group: int, damage: DamagedStore) -> None:
    """Log that a store has failed its verification."""
    log.error("damaged store renamed to *.damaged and will be rebuilt", extra=fields(group=group, why=str(damage)))


def choose_deferred(stores: Mapping[int, ConnectionFactory]) -> set[int]:
    """Return the groups whose stores are verified in the background.

    These are all shards except the smallest ones, which together take a fraction of a second.
    """
    deferred = set()
    total_bytes = 0
    for size, group in sorted((store.size, group) for group, store in stores.items() if group != SYSTEM_GROUP):
        total_bytes += size
        if total_bytes > stores[group].thresholds.verified_bytes:
            deferred.add(group)
    return deferred


async def open_unverified(
    factory: ConnectionFactory, owner: Owner, acceptor_log: AcceptorLog, runner: Runner
) -> tuple[Store, Machine] | None:
    """Open a store, and return it with a machine that has only its slot, epoch, voters and key range.

    Return None if the store must be verified before its replica votes. The driver must not be using the log yet.
    Raises StoreError.
    """
    await runner.run(factory.clean)
    with suppress(DamagedStore, Unconverted), ExitStack() as cleanup:
        store = Store.open(factory, owner, verified=True)  # This skips the verification, which `Verifier` does later.
        cleanup.callback(store.close)
        if (state := store.state()) is None:
            return None

        # If the log does not continue from the store's state, `recover_durable` may truncate the log. That decision
        # must not rely on an unverified store.
        base = acceptor_log.base(owner.group)
        has_gap = acceptor_log.last_missing_slot(owner.group, state.applied_slot) > base
        if has_gap or base < store.installed_slot() or base > state.applied_slot:
            return None

        records = await runner.run(partial(store.verified_records, without=(LEASE_PREFIX, LEASE_KEY_PREFIX)))
        needed = {name: records[name] for name in (KEY_RANGE_RECORD, CONFIGURATION_RECORD) if name in records}
        cleanup.pop_all()
        return store, Machine(store, state, group=owner.group, records=needed)

    # The full verification, which runs in a thread, sets a damaged store aside and converts an old one.
    return None


class Verifier:
    """Scans the open stores of one node in the order of the requests, each in a thread of its own."""

    def __init__(self, storage: Storage, clock: Clock) -> None:
        self._storage = storage
        self._clock = clock
        self._threads = asyncio.Semaphore(THREADS_MAX)
        self._scans: dict[Store, asyncio.Future[Machine]] = {}

    async def verify(self, store: Store, load: Callable[[], Machine]) -> Machine:
        """Verify a store, and then call `load` in the same thread. Raises DamagedStore, StoreError.

        If this is cancelled, `abandon` must be called before the store is closed.
        """

        def scan() -> Machine:
            store.verify()
            return load()

        def release(ended: asyncio.Future[Machine]) -> None:
            del self._scans[store]
            self._threads.release()
            if not ended.cancelled():  # That happens only as the process exits, which must not wait for the thread.
                ended.exception()  # The error of an abandoned scan is expected.
                runner.close()

        await self._threads.acquire()
        runner = self._storage.runner("loading")
        scanning = asyncio.ensure_future(runner.run(scan))
        self._scans[store] = scanning
        scanning.add_done_callback(release)
        await asyncio.wait([scanning])  # Unlike a direct wait, this does not pass a cancellation on.
        return scanning.result()

    async def abandon(self, store: Store) -> None:
        """Interrupt the scan of a store, if there is one, and wait until its thread has ended."""

        def interrupt_unless_ended() -> bool:
            """Return whether the scan has ended, and interrupt it if it has not."""
            if store not in self._scans:
                return True
            store.interrupt()
            return False

        await until(self._clock, interrupt_unless_ended, poll_s=INTERRUPT_INTERVAL_S)
