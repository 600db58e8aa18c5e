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


def describe_shard(number: int, key: bytes) -> str:
    """Describe the shard of a key. Its number is 0 if it is unknown, which happens only just after a split."""
    return f"shard {number}" if number else f"the shard of the key {key!r:.200}"


async def find_obstacle(send: Send, parts: Sequence[tuple[int, ChangesRequest]], clock: Clock) -> str:
    """Describe what keeps the parts of a watch from being read. Each has its shard, and a request for no revisions."""
    obstacles = {part.key: describe_shard(shard, part.key) for shard, part in parts}

    async def examine(part: ChangesRequest) -> None:
        with suppress(OstrakaError):
            # One replica can serve the first read. The second needs a majority, and waits for staged transactions.
            response = (await send(Command(changes=part))).changes
            shard = obstacles[part.key] = describe_shard(response.header.shard, part.key)
            if response.staged_by:
                obstacles[part.key] = (
                    f"an unfinished transaction in {shard} (coordinated by shard {response.staged_by})"
                )

            read = RangeRequest(key=part.key, range_end=part.range_end, count_only=True, without_count=True)
            await send(Command(range=read))
            del obstacles[part.key]

    tasks = [start_task(examine(part)) for _, part in parts]
    try:
        await within(clock, clock.now() + RESPONSE_S, asyncio.wait(tasks))
    finally:
        for task in tasks:
            task.cancel()

    names = list(dict.fromkeys(obstacles.values()))
    if len(names) > NAMED_MAX:
        names[NAMED_MAX:] = [f"{len(names) - NAMED_MAX} more"]
    return ", ".join(names) or "a slow snapshot, although all its shards respond"
