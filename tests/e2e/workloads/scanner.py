"""Scans all keys repeatedly for a given time: `python -m tests.e2e.workloads.scanner SECONDS HOST:PORT,...`.

It prints the number of keys of each scan.
"""

import asyncio
import sys
from time import perf_counter

from ostraka.aio import Client


async def scan_all(client: Client) -> int:
    """Read all keys with their values, and return their number."""
    scan, keys = client.range(prefix=b"", timeout=30.0), 0
    while rows := await scan.page():
        keys += len(rows)
    return keys


async def main() -> None:
    seconds, endpoints = sys.argv[1:]
    async with Client(endpoints.split(",")) as client:
        await client.members()
        end = perf_counter() + float(seconds)
        while perf_counter() < end:
            sys.stdout.write(f"{await scan_all(client)}\n")


if __name__ == "__main__":
    asyncio.run(main())
