"""Sends puts to one node at a fixed rate, without the SDK, and ignores the node's requests to slow down.

The SDK batches calls and backs off, so most of an overload never leaves its process. Here each put is a separate call
that the node must admit or reject. The frames are built in advance, so the sender needs little CPU time.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import cycle, islice
from random import Random
from time import perf_counter

from bench.requests import requests
from bench.workload import Workload
from ostraka.transport import Stream
from ostraka.v1.common_pb2 import OVERLOADED
from ostraka.v1.exchange_pb2 import ExchangeRequest, ExchangeResponse

FRAME_CALLS = 50
DISTINCT_FRAMES = 500


async def flood(stream: Stream, workload: Workload, random: Random) -> Counter[str]:
    """Send puts at the workload's rate for its duration, and count those "admitted" and "rejected" in that time.

    Raises RuntimeError if a put fails for a reason other than overload.
    """
    outcomes = Counter[str]()
    frames = _frames(workload, random)
    async with asyncio.TaskGroup() as tasks:
        sending = tasks.create_task(_send(stream, frames, FRAME_CALLS / workload.rate_per_s))
        counting = tasks.create_task(_count(stream, outcomes))
        await asyncio.sleep(workload.seconds)
        sending.cancel()
        counting.cancel()
    return outcomes


def _frames(workload: Workload, random: Random) -> list[bytes]:
    puts = enumerate(requests(workload, random))
    frames = [ExchangeRequest() for _ in range(DISTINCT_FRAMES)]
    for frame in frames:
        for number, request in islice(puts, FRAME_CALLS):
            put = frame.calls.add(id=number).command.put
            put.key, put.value = request.key.encode(), request.value
    return [frame.SerializeToString() for frame in frames]


async def _send(stream: Stream, frames: list[bytes], interval_s: float) -> None:
    began = perf_counter()
    for number, frame in enumerate(cycle(frames)):
        await asyncio.sleep(began + number * interval_s - perf_counter())
        await stream.send(frame)


async def _count(stream: Stream, outcomes: Counter[str]) -> None:
    while True:
        for reply in ExchangeResponse.FromString(await stream.receive()).replies:
            if reply.HasField("error") and reply.error.detail.reason != OVERLOADED:
                raise RuntimeError(f"a put failed: {reply.error.message}")
            outcomes["rejected" if reply.HasField("error") else "admitted"] += 1
