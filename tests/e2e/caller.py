"""Recorded callers in a process of their own, so that their SDK may be of another release than the nodes and the test.

Run as `python -m tests.e2e.caller`: keeps asking until its standard input ends, then proves what it saw. Its first line
of output tells where its SDK is, its last one what came of the calls. Both are JSON.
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
from tests.e2e.load import Load
from tests.e2e.proof import prove

TIMEOUT_S = 5.0


async def call(endpoints, prefix, callers, keep, pause_s):
    """Ask until told to stop. Returns the figures; AssertionError where something is lost or was never so."""
    async with Client(endpoints, timeout=TIMEOUT_S) as client, _features(endpoints, prefix, pause_s) as features:
        load = Load(client, prefix, callers=callers, pause_s=pause_s)
        async with load:
            tell({"sdk": ostraka.__file__})
            await asyncio.to_thread(sys.stdin.read)
        await prove(load, keep)
    operations = load.history.operations()
    answered = [each.returned - each.call for each in operations if each.outcome is Outcome.OK]
    return {
        "prefix": prefix,
        "calls": len(operations),
        "errors": load.errors,
        "slowest s": round(max(answered), 2),
        **features,
    }


@asynccontextmanager
async def _features(endpoints, prefix, pause_s):
    """Run a `FeatureLoad` if this SDK has the features. Yields a dictionary that holds its counts afterwards."""
    counts = {"completed": {}, "rejected": {}}
    if not hasattr(Client, "transact"):
        yield counts
        return
    from tests.e2e.feature_load import TIMEOUT_S, FeatureLoad

    async with Client(endpoints, timeout=TIMEOUT_S) as client, Client(endpoints, timeout=TIMEOUT_S) as second:
        # The SDK of feature level 9 raises Aborted if a revoke meets a claim while it is batched with a lock request.
        lease_client = client if hasattr(Client, "raise_token_floor") else second
        async with FeatureLoad(client, lease_client, f"{prefix}features/", extra_pause_s=10 * pause_s) as load:
            yield counts
        await load.verify()
    counts.update(completed=load.completed, rejected=load.rejected)


def tell(document):
    """A line for whoever started this process."""
    sys.stdout.write(json.dumps(document) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.caller", description=__doc__)
    parser.add_argument("--callers", type=int, required=True)
    parser.add_argument("--prefix", required=True, help="of the keys, which must be absent")
    parser.add_argument("--keep", type=Path, required=True, help="file for a history that is not linearizable")
    parser.add_argument("--pause", type=float, default=0.0, help="average seconds between the calls of a caller")
    parser.add_argument("endpoints", nargs="+")
    given = parser.parse_args()
    tell(asyncio.run(call(given.endpoints, given.prefix, given.callers, given.keep, given.pause)))
