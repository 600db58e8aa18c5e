"""Compares puts and gets on four shards with those on one, to show the overhead of sharding on one machine.

Two three-node clusters run the same load in alternating rounds. The keys are spread evenly over the shards. With more
shards, each leader batches fewer requests into an entry, so the overhead is larger with few callers than with many.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from itertools import product

from bench import clusters, comparison, machine
from bench.requests import key_name
from bench.trial import Trial
from ostraka.aio import Client

SHARDS = 4
CALLERS = (100, 500)
OPERATIONS = ("put", "get")


async def split(endpoints: str, shards: int, keys: int) -> None:
    """Split the cluster into `shards` shards that each hold an equal share of the load's keys."""
    async with Client(endpoints, timeout=30.0) as client:
        for number in range(1, shards):
            await client.split(key_name(number * keys // shards))


def main() -> None:
    options = _options()
    print(machine.describe(), file=sys.stderr)
    figures: dict[str, object] = {}
    with clusters.temporary() as one, clusters.temporary() as several:
        asyncio.run(split(several.endpoints, SHARDS, Trial().keys))
        for callers, operation in product(options.callers, options.operations):
            trial = Trial(operation=operation, callers=callers, seconds=options.seconds)
            rates = comparison.compare(one, several, trial, options.rounds)
            name = f"{operation}s, {callers} callers"
            print(f"{name}: {rates.ratios}", file=sys.stderr, flush=True)
            figures |= {f"{name}, share": rates.ratio, f"{name}, /s": rates.medians}
    print(json.dumps(figures))


def _options() -> argparse.Namespace:
    parser = comparison.parser("shards_compare", __doc__, rounds=10, seconds=4.0)
    parser.add_argument("--operations", nargs="+", default=OPERATIONS, choices=OPERATIONS, help="(default: both)")
    parser.add_argument("--callers", nargs="+", type=int, default=CALLERS, help="(default: 100 500)")
    return parser.parse_args()


if __name__ == "__main__":
    main()
