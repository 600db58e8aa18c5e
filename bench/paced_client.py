"""Sends requests at a fixed rate, with the SDK of whichever release is on the import path.

Run as `python -m bench.paced_client ENDPOINTS`. Each line of standard input is a JSON list of the operation, the
requests per second, and the keys. The program writes one line when all of those requests have succeeded, and exits if
one fails. It keeps its connections and sessions between the lines, so that a measurement does not include their setup.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from time import perf_counter

from ostraka.aio import Client

VALUE_BYTES = 1000
TIMEOUT_S = 30.0


async def send(client: Client, operation: str, rate_per_s: float, keys: list[str]) -> None:
    """Start one request for each key at its scheduled time, without waiting for the earlier ones."""
    value, began = os.urandom(VALUE_BYTES), perf_counter()
    async with asyncio.TaskGroup() as requests:
        for number, key in enumerate(keys):
            if (wait_s := began + number / rate_per_s - perf_counter()) > 0:
                await asyncio.sleep(wait_s)
            requests.create_task(client.put(key, value) if operation == "put" else client.get(key))


async def main(endpoints: list[str]) -> None:
    async with Client(endpoints, timeout=TIMEOUT_S) as client:
        while line := await asyncio.to_thread(sys.stdin.readline):
            await send(client, *json.loads(line))
            print("done", flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1].split(",")))
