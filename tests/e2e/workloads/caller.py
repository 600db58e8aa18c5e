"""Runs recorded callers in a separate process, so that their SDK can be from another release.

Run it as `python -m tests.e2e.workloads.caller`. It sends requests until its standard input is closed, and then
checks its history. The first line of output has the location of its SDK, and the last has the results. Both are JSON.
"""

import argparse
import asyncio
import json
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import ostraka
from ostraka.aio import Client
from ostraka.checking import Outcome
from tests.e2e.checkers.history_check import prove
from tests.e2e.workloads import feature_load
from tests.e2e.workloads.load import Load


async def call(endpoints, prefix, callers, keep, pause_s, timeout_s):
    """Send requests until standard input is closed, and return the figures.

    Raises AssertionError if a write is lost or the history is not linearizable.
    """
    async with Client(endpoints, timeout=timeout_s) as client, _features(endpoints, prefix, pause_s) as features:
        load = Load(client, prefix, callers=callers, pause_s=pause_s)
        async with load:
            report({"sdk": ostraka.__file__})
            await asyncio.to_thread(sys.stdin.read)
        await prove(load, keep)
    operations = load.history.operations()
    latencies = [each.returned - each.call for each in operations if each.outcome is Outcome.OK]
    return {
        "prefix": prefix,
        "calls": len(operations),
        "errors": load.errors,
        "slowest s": round(max(latencies), 2),
        **features,
    }


@asynccontextmanager
async def _features(endpoints, prefix, pause_s):
    """Run a `FeatureLoad`. Yields a dictionary that holds its counts afterwards."""
    counts = {}
    async with Client(endpoints, timeout=feature_load.TIMEOUT_S) as client:
        async with feature_load.FeatureLoad(client, f"{prefix}features/", extra_pause_s=10 * pause_s) as load:
            yield counts
        await load.verify()
    counts.update(completed=load.completed, unknown=load.unknown)


def report(document):
    """Print one line of JSON for the parent process."""
    sys.stdout.write(json.dumps(document) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.workloads.caller", description=__doc__)
    parser.add_argument("--callers", type=int, required=True)
    parser.add_argument("--prefix", required=True, help="the prefix of the keys, which must not exist yet")
    parser.add_argument("--keep", type=Path, required=True, help="file for a history that is not linearizable")
    parser.add_argument("--pause", type=float, default=0.0, help="average seconds between the calls of a caller")
    parser.add_argument("--timeout", type=float, required=True, help="seconds within which each call must end")
    parser.add_argument("endpoints", nargs="+")
    given = parser.parse_args()
    report(asyncio.run(call(given.endpoints, given.prefix, given.callers, given.keep, given.pause, given.timeout)))
