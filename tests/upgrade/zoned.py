"""The contents of a stored node with the data of level 13.

It has a preferred zone for leaders, a history that was compacted completely, and a session that holds the number of
keys that the release of a lock has deleted.
"""

import asyncio
import sys

import pytest

from ostraka import Compacted
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import LeasedPutRequest, PutRequest
from ostraka.v1.lock_pb2 import AcquireRequest, ReleaseRequest
from ostraka.v1.session_pb2 import RegisterRequest
from tests.e2e.commands import output
from tests.upgrade.api import Api

ARCHIVES = ("zoned-killed.txz", "zoned-stopped.txz")
ZONE = "east"
ENVIRONMENT = ("env", f"OSTRAKA_ZONE={ZONE}")
"""The prefix of the node's command."""

CLIENT = 13
OWNER = 1313
GUARDED = (b"guarded/a", b"guarded/b")


async def fill(cluster, client, release):
    """Write the contents, and return what must be found later. `release` is the prefix that selects the release."""
    await client.prefer_leaders(ZONE)

    await client.put("kept", "first")
    overwritten = (await client.get("kept")).mod_revision
    await client.put("kept", "second")
    command = (*release, sys.executable, "-m", "ostraka", "--endpoints", cluster.endpoints[0])
    await asyncio.to_thread(output, *command, "compact", "--all")

    with Api(cluster.endpoints[0]) as api:
        api.command(Command(acquire=AcquireRequest(name=b"guard", owner=OWNER, ttl_ms=600_000)))
        for key in GUARDED:
            api.command(Command(leased_put=LeasedPutRequest(put=PutRequest(key=key), lease=OWNER)))
        api.command(Command(register=RegisterRequest(client=CLIENT)))
    _release_lock(cluster)
    return {"overwritten": overwritten}


async def verify(cluster, client, contents):
    """Check that a node has the preference, the compacted history and the result of the release."""
    assert list((await client.nodes()).leader_zones) == [ZONE]

    assert (await client.get("kept")).text == "second"
    with pytest.raises(Compacted):
        await client.get("kept", revision=contents["overwritten"])

    assert await client.count(prefix="guarded/") == 0
    _release_lock(cluster)


def _release_lock(cluster):
    """Release the lock in a session. A repetition must return the stored result."""
    request = ReleaseRequest(name=b"guard", owner=OWNER)
    with Api(cluster.endpoints[0]) as api:
        reply = api.command(Command(release=request, client=CLIENT, sequence=1, answered_below=1))
    assert reply.release.released
    assert reply.release.deleted == len(GUARDED)
