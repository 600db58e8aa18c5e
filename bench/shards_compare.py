"""Puts and gets on four shards, beside the same on one: what it costs to have several on the same machine.

    .venv/bin/python -m bench.shards_compare

Two clusters of three nodes take turns under the same load, whose keys are spread evenly over all shards. Each round
gives one ratio, and the median of them counts. With more shards each leader has fewer calls to put into an entry, so
few callers lose more than many.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
from contextlib import ExitStack
from itertools import product
from pathlib import Path

from bench import clusters, machine
from bench.requests import key_name
from bench.side_by_side import compare
from bench.trial import Trial
from ostraka.aio import Client

SHARDS = 4
CALLERS = (100, 500)
OPERATIONS = ("put", "get")


async def split(endpoints: str, shards: int, keys: int) -> None:
    """Have so many shards, each with as many of the load's keys."""
    async with Client(endpoints, timeout=30.0) as client:
        for number in range(1, shards):
            await client.split(key_name(number * keys // shards))


def main() -> None:
    options = _options()
    print(machine.describe(), file=sys.stderr)
    figures: dict[str, object] = {}
    with tempfile.TemporaryDirectory(prefix="ostraka-shards-") as directory, ExitStack() as stack:
        one, several = (
            stack.enter_context(clusters.running(clusters.ostraka(), Path(directory) / name))
            for name in ("one", "several")
        )
        asyncio.run(split(several.endpoints, SHARDS, Trial().keys))
        for callers, operation in product(options.callers, options.operations):
            trial = Trial(operation=operation, callers=callers, seconds=options.seconds)
            rates = compare(one, several, trial, options.rounds)
            name = f"{operation}s, {callers} callers"
            print(f"{name}: {rates.ratios}", file=sys.stderr, flush=True)
            figures |= {f"{name}, share": rates.ratio, f"{name}, /s": rates.medians}
    print(json.dumps({"passed": True, "figures": figures}))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.shards_compare",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--operations", nargs="+", default=OPERATIONS, choices=OPERATIONS, help="(default: both)")
    parser.add_argument("--callers", nargs="+", type=int, default=CALLERS, help="(default: 100 500)")
    parser.add_argument("--rounds", type=int, default=10, help="pairs of each kind (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=4.0, help="of each load (default: %(default)s)")
    return parser.parse_args()


if __name__ == "__main__":
    main()
