"""One client process of `bench.transfers`. The load is the same for Ostraka and etcd.

    python -m bench.transfer_callers SYSTEM ENDPOINT

For each line `TASKS SECONDS ACCOUNTS PREFIX` on standard input, the process runs one load and prints its figures as
JSON. Each transfer moves 1 between a random account with the prefix "a" and one with PREFIX, in either direction. With
0 tasks, it prints the sum of all balances instead.
"""

import asyncio
import json
import random
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from importlib import import_module
from typing import Any, NamedTuple

from bench import comparison
from bench.watch_clients import host_and_port

FIRST_PREFIX = "a"
TIMEOUT_S = 5
"""The time limit of one transfer, which is the SDK's default."""

_counts = Counter[str]()


class Bank(NamedTuple):
    """The operations of a connected client. A missing account has the balance 0."""

    transfer: Callable[[bytes, bytes], Awaitable[None]]
    get: Callable[[bytes], Awaitable[Any]]
    timeouts: tuple[type[Exception], ...]
    """The exceptions with which a transfer fails under contention."""


def _balance(found: Any) -> int:
    return 0 if found is None else int(found.value)


def _ostraka(endpoint: str) -> Bank:
    ostraka = import_module("ostraka")
    client = import_module("ostraka.aio").Client(endpoint, timeout=TIMEOUT_S)

    async def transfer(tx: Any, source: bytes, target: bytes) -> None:
        _counts["runs"] += 1
        tx.put(source, str(_balance(await tx.get(source)) - 1))
        tx.put(target, str(_balance(await tx.get(target)) + 1))

    return Bank(client.transactional(transfer), client.get, (ostraka.OstrakaError,))


def _etcd(endpoint: str) -> Bank:
    client = import_module("aetcd").Client(*host_and_port(endpoint))
    txn = client.transactions

    async def transfer(*keys: bytes) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            succeeded = False
            while not succeeded:
                _counts["runs"] += 1
                unchanged = []
                puts = []
                for key, change in zip(keys, (-1, 1), strict=True):
                    found = await client.get(key)
                    unchanged.append(txn.mod(key) == (0 if found is None else found.mod_revision))
                    puts.append(txn.put(key, b"%d" % (_balance(found) + change)))
                succeeded, _ = await client.transaction(unchanged, puts, [])

    return Bank(transfer, client.get, (TimeoutError,))


async def _run(bank: Bank, tasks: int, seconds: float, sides: list[list[bytes]]) -> dict[str, float]:
    async def transfer(_: int) -> None:
        while True:  # Only a successful transfer counts toward the rate.
            try:
                await bank.transfer(*random.sample([random.choice(side) for side in sides], 2))
            except bank.timeouts:
                _counts["failed"] += 1
            else:
                _counts["commits"] += 1
                return

    _counts.clear()
    sample = await comparison.closed_loop(transfer, tasks, seconds)
    return {**sample, **{name: _counts[name] for name in ("runs", "commits", "failed")}}


async def _total(bank: Bank, keys: list[bytes]) -> int:
    total = 0
    for first in range(0, len(keys), 100):
        total += sum(map(_balance, await asyncio.gather(*map(bank.get, keys[first : first + 100]))))
    return total


async def _serve(system: str, endpoint: str) -> None:
    bank = _etcd(endpoint) if system == "etcd" else _ostraka(endpoint)
    await bank.get(b"connected")
    print(json.dumps("ready"), flush=True)

    while line := await asyncio.to_thread(sys.stdin.readline):
        tasks, seconds, accounts, prefix = line.split()
        numbers = range(int(accounts) // 2)
        sides = [[f"{each}/{prefix}/{accounts}/{n}".encode() for n in numbers] for each in (FIRST_PREFIX, prefix)]
        work = _run(bank, int(tasks), float(seconds), sides) if int(tasks) else _total(bank, [*sides[0], *sides[1]])
        print(json.dumps(await work), flush=True)


if __name__ == "__main__":
    asyncio.run(_serve(*sys.argv[1:]))
