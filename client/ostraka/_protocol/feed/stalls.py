"""Finds out which shard or transaction holds the events of an ordered watch back."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from ostraka._util.background import start_task
from ostraka._util.clock import Clock
from ostraka._util.waiting import within
from ostraka.errors import OstrakaError
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import RangeRequest
from ostraka.v1.watch_pb2 import ChangesRequest

RESPONSE_S: Final = 1.0
"""The time after which a shard that has not responded counts as an obstacle."""

NAMED_MAX: Final = 3

type Send = Callable[[Command], Awaitable[Reply]]


def describe_shard(key: bytes) -> str:
    """Describe a shard whose number is unknown."""
    return f"the shard of the key {key!r:.200}"


async def find_obstacle(send: Send, parts: Sequence[ChangesRequest], clock: Clock) -> str:
    """Describe what keeps the parts of a watch from being read. Each part is given as a request for no revisions."""
    obstacles = {part.key: describe_shard(part.key) for part in parts}

    async def examine(part: ChangesRequest) -> None:
        with suppress(OstrakaError):
            # One replica can serve the first read. The second needs a majority, and waits for staged transactions.
            response = (await send(Command(changes=part))).changes
            obstacles[part.key] = f"shard {response.header.shard}"
            if response.staged_by:
                transaction = f"an unfinished transaction that shard {response.staged_by} coordinates"
                obstacles[part.key] = f"{transaction}, with keys in shard {response.header.shard}"

            read = RangeRequest(key=part.key, range_end=part.range_end, count_only=True, without_count=True)
            await send(Command(range=read))
            del obstacles[part.key]

    tasks = [start_task(examine(part)) for part in parts]
    try:
        await within(clock, clock.now() + RESPONSE_S, asyncio.wait(tasks))
    finally:
        for task in tasks:
            task.cancel()

    names = list(dict.fromkeys(obstacles.values()))
    if len(names) > NAMED_MAX:
        names[NAMED_MAX:] = [f"{len(names) - NAMED_MAX} more"]
    return " and ".join(names) or "a snapshot of its shards"
