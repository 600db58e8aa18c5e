"""A request that reuses a sequence number gets the first response or an error, and never crashes a node."""

import pytest

from ostraka.v1.common_pb2 import INVALID
from ostraka.v1.exchange_pb2 import Command
from tests.rigs.clocks import turns, virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.server.rules.machine.commands import batch, numbered, put, register, txn

GRANT = Command(grant={"key": b"a", "lease": 1 << 62, "ttl_ms": 5000})
REVOKE = Command(revoke={"key": b"a", "lease": 1 << 62})
ACQUIRE = Command(acquire={"name": b"a", "owner": 1 << 61, "ttl_ms": 5000})
RELEASE = Command(release={"name": b"a", "owner": 1 << 61})
RENEW = Command(renew={"key": b"a", "leases": [1 << 62]})
PUT = put(b"a")
CROSS_SHARD = txn(then=[put(b"a"), put(b"z")])
ALL = [
    GRANT,
    REVOKE,
    ACQUIRE,
    RELEASE,
    RENEW,
    PUT,
    CROSS_SHARD,
    batch(PUT),
    batch(GRANT),
    batch(RENEW),
    batch(PUT, ACQUIRE),
]


async def second_reply(clock, first, second):
    node = SteppedNode(clock)
    node.submit(register(7))
    node.split(b"m")
    for command in (first, second):
        replies = node.submit(numbered(command, 7, 1))
        await turns(30)
    (reply,) = replies
    return reply


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (GRANT, PUT),
        (batch(PUT, PUT), PUT),
        (batch(PUT), batch(PUT, PUT)),
        (batch(GRANT), batch(PUT)),
        (CROSS_SHARD, PUT),
    ],
)
def test_saved_response_of_a_different_request_is_not_returned(first, second):
    @virtual_time
    async def check(clock):
        error = (await second_reply(clock, first, second)).error
        assert error.detail.reason == INVALID
        assert "a different request" in error.message

    check()


@pytest.mark.deep
@virtual_time
async def test_every_pair_of_requests_gets_a_reply(clock):
    for first in ALL:
        for second in ALL:
            assert (await second_reply(clock, first, second)).WhichOneof("result")
