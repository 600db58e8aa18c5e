"""The contents of a stored node with the data of level 14.

It has counters that were changed within bounds, and a session that holds two `OUT_OF_BOUNDS` errors: one from a single
shard, and one from a transaction across shards.
"""

from ostraka.v1.common_pb2 import OUT_OF_BOUNDS
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.session_pb2 import RegisterRequest
from tests.upgrade.api import Api

ARCHIVES = ("bounded-killed.txz", "bounded-stopped.txz")
CLIENT = 14
SEATS, STOCK = b"hall/seats", b"warehouse/stock"
"""A counter in the first shard, and one in the second."""

REJECTED = (
    (SEATS, {"increment": {"key": SEATS, "by": -5, "min": 0}}),
    (STOCK, {"txn": {"then": [{"put": {"key": b"cart"}}, {"increment": {"key": STOCK, "by": -5, "min": 0}}]}}),
)
"""The counter that is too low, and the request, for each write of the session."""


async def fill(cluster, client):
    """Write the contents. The counters are refilled last, so that only a stored result can repeat the errors."""
    await client.split("m")
    for counter in (SEATS, STOCK):
        await client.increment(counter, 2, max=10)

    with Api(cluster.endpoints[0]) as api:
        api.command(Command(register=RegisterRequest(client=CLIENT)))
    _send_rejected_writes(cluster)

    for counter in (SEATS, STOCK):
        await client.increment(counter, 8, max=10)


async def verify(cluster, client):
    """Check that a retry of each rejected write returns the stored error, and changes nothing."""
    _send_rejected_writes(cluster)

    assert [(await client.get(counter)).text for counter in (SEATS, STOCK)] == ["10", "10"]
    assert await client.get("cart") is None


def _send_rejected_writes(cluster):
    with Api(cluster.endpoints[0]) as api:
        for sequence, (counter, request) in enumerate(REJECTED, 1):
            reply = api.command(Command(**request, client=CLIENT, sequence=sequence, answered_below=1))
            detail = reply.error.detail
            assert (detail.reason, detail.key, detail.number) == (OUT_OF_BOUNDS, counter, 2), reply
