"""A cross-shard transaction has the same effect and the same response as it would have in one shard."""

from random import Random

import pytest

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import (
    BY_KEY,
    BY_VALUE,
    BY_VERSION,
    Compare,
    DeleteRequest,
    GetRequest,
    Operation,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from tests.rigs.clocks import turns, virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.server.routing.coordination.txn.responses import comparable
from tests.server.rules.machine.commands import scan

KEYS = (b"a", b"b", b"bb", b"c", b"d", b"dd")
CUTS = (b"b", b"c", b"d")
ENDS = (b"", b"", b"c", b"d", b"e", b"\0")


def transaction(random: Random, depth: int = 1) -> TxnRequest:
    compares = [_compare(random) for _ in range(random.choice((0, 1, 1, 2, 3)))]
    then, otherwise = ([_operation(random, depth) for _ in range(random.choice((0, 1, 2, 3)))] for _ in range(2))
    return TxnRequest(compares=compares, then=then, otherwise=otherwise)


def _span(random: Random) -> dict[str, bytes]:
    key, end = random.choice(KEYS), random.choice(ENDS)
    return {"key": key, "range_end": end if end in (b"", b"\0") or end >= key else b""}


def _compare(random: Random) -> Compare:
    operator = random.randrange(4)
    if random.random() < 0.5:
        return Compare(**_span(random), operator=operator, version=random.randrange(3))  # type: ignore[arg-type]
    return Compare(**_span(random), operator=operator, value=b"%d" % random.randrange(3))  # type: ignore[arg-type]


def _operation(random: Random, depth: int) -> Operation:
    kind = random.choice(("get", "range", "range", "put", "put", "put", "delete", "txn" if depth < 3 else "put"))
    if kind == "txn":
        return Operation(txn=transaction(random, depth + 1))
    if kind == "get":
        return Operation(get=GetRequest(key=random.choice(KEYS)))
    if kind == "put":
        value = b"%d" % random.randrange(3)
        return Operation(put=PutRequest(key=random.choice(KEYS), value=value, prev_kv=random.random() < 0.3))
    if kind == "delete":
        return Operation(delete=DeleteRequest(**_span(random), prev_kv=random.random() < 0.3))
    return Operation(
        range=RangeRequest(
            **_span(random),
            limit=random.choice((0, 0, 1, 2)),
            sort_target=random.choice((BY_KEY, BY_VALUE, BY_VERSION)),
            sort_order=random.randrange(3),  # type: ignore[arg-type]
            count_only=random.random() < 0.2,
            keys_only=random.random() < 0.2,
        )
    )


async def _execute(node: SteppedNode, command: Command) -> Reply:
    replies = node.submit(command)
    while not replies:
        await turns(50)
    return replies[0]


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(40))
def test_the_result_of_a_transaction_does_not_depend_on_the_layout(seed: int) -> None:
    @virtual_time
    async def check(clock) -> None:
        random = Random(seed)
        one, multiple = SteppedNode(clock), SteppedNode(clock)
        multiple.split(*CUTS)
        for _ in range(25):
            command = Command(txn=transaction(random))
            results = []
            for node in (one, multiple):
                reply = await _execute(node, command)
                results.append((comparable(reply), reply.error.code))
            assert results[0] == results[1], command
        everything = []
        for node in (one, multiple):
            reply = await _execute(node, scan(b"a", b"\0"))
            everything.append([(kv.key, kv.value, kv.version) for kv in reply.range.kvs])
        assert everything[0] == everything[1]

    check()
