"""Verifies a node's stores before their replicas are opened."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from functools import partial

from ostraka_server.disk.directory.storage import Storage
from ostraka_server.disk.store import ConnectionFactory, DamagedStore, Owner, Store
from ostraka_server.logging_setup import fields

THREADS_MAX = 4
"""The number of large stores that are verified concurrently."""

log = logging.getLogger("ostraka.group")


def set_aside_if_damaged(factory: ConnectionFactory, owner: Owner) -> bool:
    """Verify a store, and rename it if it is damaged. Return whether it was damaged. This blocks.

    The new, empty store is filled from the log, or from a snapshot if the log has been truncated.
    """
    factory.clean()
    try:
        Store.open(factory, owner).close()
    except DamagedStore as damage:
        log.error(
            "damaged store renamed to *.damaged and will be rebuilt", extra=fields(group=owner.group, why=str(damage))
        )
        factory.set_aside()
        return True
    return False


async def verify_large_stores(storage: Storage, stores: Mapping[Owner, ConnectionFactory]) -> dict[int, bool]:
    """Run `set_aside_if_damaged` concurrently for the large stores, and return its results by group.

    SQLite does most of that work without the GIL. Small stores are left out, because Python verifies each of their
    rows. Raises StoreError.
    """
    sizes = {owner: size for owner, each in stores.items() if (size := each.size) > each.thresholds.verified_bytes}
    if len(sizes) < 2:
        return {}

    waiting = sorted(sizes, key=sizes.__getitem__)  # The largest is taken first, so that the threads end together.
    damaged: dict[int, bool] = {}

    async def work() -> None:
        runner = storage.runner("loading")
        try:
            while waiting:
                owner = waiting.pop()
                damaged[owner.group] = await runner.run(partial(set_aside_if_damaged, stores[owner], owner))
        finally:
            waiting.clear()  # After an error, the other threads end with their current stores.
            runner.close()

    workers = [work() for _ in range(min(THREADS_MAX, len(waiting)))]
    for error in filter(None, await asyncio.gather(*workers, return_exceptions=True)):
        raise error
    return damaged
