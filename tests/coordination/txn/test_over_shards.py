"""A cross-shard transaction has the same effect and the same response as it would have in one shard."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from google.protobuf.message import Message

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
from tests.client.virtual_time import turns, virtual_time
from tests.gateway.lone_node import LoneNode
from tests.machine.commands import scan

KEYS = (b"a", b"b", b"bb", b"c", b"d", b"dd")
CUTS = (b"b", b"c", b"d")
ENDS = (b"", b"", b"c", b"d", b"e", b"\0")
OF_ONE_SHARD = {"header", "read_revision", "create_revision", "mod_revision", "position"}
"""What a response tells that depends on how keys are spread."""


def transaction(chance: Random, depth: int = 1) -> TxnRequest:
    compares = [_compare(chance) for _ in range(chance.choice((0, 1, 1, 2, 3)))]
    then, otherwise = ([_operation(chance, depth) for _ in range(chance.choice((0, 1, 2, 3)))] for _ in range(2))
    return TxnRequest(compares=compares, then=then, otherwise=otherwise)


def _span(chance: Random) -> dict[str, bytes]:
    key, end = chance.choice(KEYS), chance.choice(ENDS)
    return {"key": key, "range_end": end if end in (b"", b"\0") or end >= key else b""}


def _compare(chance: Random) -> Compare:
    operator = chance.randrange(4)
    if chance.random() < 0.5:
        return Compare(**_span(chance), operator=operator, version=chance.randrange(3))  # type: ignore[arg-type]
    return Compare(**_span(chance), operator=operator, value=b"%d" % chance.randrange(3))  # type: ignore[arg-type]


def _operation(chance: Random, depth: int) -> Operation:
    kind = chance.choice(("get", "range", "range", "put", "put", "put", "delete", "txn" if depth < 3 else "put"))
    if kind == "txn":
        return Operation(txn=transaction(chance, depth + 1))
    if kind == "get":
        return Operation(get=GetRequest(key=chance.choice(KEYS)))
    if kind == "put":
        value = b"%d" % chance.randrange(3)
        return Operation(put=PutRequest(key=chance.choice(KEYS), value=value, prev_kv=chance.random() < 0.3))
    if kind == "delete":
        return Operation(delete=DeleteRequest(**_span(chance), prev_kv=chance.random() < 0.3))
    return Operation(
        range=RangeRequest(
            **_span(chance),
            limit=chance.choice((0, 0, 1, 2)),
            sort_target=chance.choice((BY_KEY, BY_VALUE, BY_VERSION)),
            sort_order=chance.randrange(3),  # type: ignore[arg-type]
            count_only=chance.random() < 0.2,
            keys_only=chance.random() < 0.2,
        )
    )


def told(message: Message) -> Any:
    """What a response says, however keys are spread."""
    said = {}
    for field, value in message.ListFields():
        if field.name not in OF_ONE_SHARD:
            of_messages = field.message_type is not None
            several = field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED
            said[field.name] = (
                [told(each) if of_messages else each for each in value]
                if several
                else told(value)
                if of_messages
                else value
            )
    return said


async def _answer(node: LoneNode, command: Command) -> Reply:
    replies = node.ask(command)
    while not replies:
        await turns(50)
    return replies[0]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(40))
def test_the_result_of_a_transaction_does_not_depend_on_the_layout(seed: int) -> None:
    @virtual_time
    async def check(clock) -> None:
        chance = Random(seed)
        one, several = LoneNode(clock), LoneNode(clock)
        several.split(*CUTS)
        for _ in range(25):
            command = Command(txn=transaction(chance))
            answers = []
            for node in (one, several):
                reply = await _answer(node, command)
                answers.append((told(reply), reply.error.code))
            assert answers[0] == answers[1], command
        everything = []
        for node in (one, several):
            reply = await _answer(node, scan(b"a", b"\0"))
            everything.append([(kv.key, kv.value, kv.version) for kv in reply.range.kvs])
        assert everything[0] == everything[1]

    check()
