"""Whatever a restricted user sends, it learns nothing about other keys and changes none of them.

Two clusters that differ only in what the user may not read receive the same random commands, and must respond
identically. The commands are generated from the descriptors, so they include new options. Nothing here uses the
server's description of the keys that a command touches.
"""

from collections import Counter
from random import Random
from typing import Any

import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from ostraka.v1.access_pb2 import LOCK, READ, WRITE, AccessGrant
from ostraka.v1.exchange_pb2 import Command, Error, Reply
from ostraka.v1.kv_pb2 import TxnRequest, UpdateRequest
from ostraka_server.rules.commands.table import request_in
from tests.server.services.access.request_fields import FIELDS, NESTS
from tests.simulation.stack.helpers.access_setup import ROOT, as_user, new_user, turn_on
from tests.simulation.stack.helpers.rpcs import execute
from tests.simulation.stack.simulator.cluster import LIMITS, Cluster, run

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

COMMANDS = 1200
RANGES = {READ: (b"d", b"p"), WRITE: (b"h", b"t"), LOCK: (b"f", b"n")}
KEYS = [b"\0", b"a", b"c\xff", b"d", b"e", b"f", b"g\xff", b"h", b"i", b"j", b"k", b"m", b"n", b"o\xff"]
KEYS += b"p", b"s", b"t", b"z"
USABLE = [b"h", b"i", b"j", b"k", b"m"]
"""The user has every permission on these keys."""
BORDERLINE = [b"\0", b"e", b"p", b"s", b"z"]
"""The user may only read or only write these keys, or a range that ends at them has such keys."""
SPLIT_KEY = b"k"
LEASE, OWNER = 1, 2
"""The ids of another user's lease, and of the lease with which that user holds the shared lock `i`."""
HOUR_MS = 3_600_000
USUALLY_SET = {"key", "keys", "name", "put", "lease", "leases", "owner", "fences", "token", "commands", "txns", "then"}


def has(permission: int, key: bytes) -> bool:
    start, end = RANGES[permission]
    return start <= key < end


class Generator:
    """Random valid commands. Half of them are transactions, which have the most ways to reach a key."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)

    def command(self) -> Command:
        is_transaction = self._random.random() < 0.5
        while True:
            fields = (
                {"txn": self._fields(TxnRequest.DESCRIPTOR, 1)}
                if is_transaction
                else self._fields(Command.DESCRIPTOR, 0)
            )
            spec, request = request_in(command := Command(**fields))
            if spec.validate(request, LIMITS) is None:
                return command

    def _fields(self, message: Descriptor, depth: int) -> dict[str, Any]:
        random, chosen = self._random, []
        for oneof in message.oneofs:
            members = [each for each in oneof.fields if oneof.name != "request" or FIELDS.get(each.full_name) is NESTS]
            chosen.append(random.choice(members))
        for field in message.fields:
            is_usual = field.name in USUALLY_SET or (field.name == "ttl_ms" and message.name[0] in "AG")
            chance = 0.95 if is_usual else 0.5 if field.name in ("range_end", "prev_kv") else 0.15
            is_session = message is Command.DESCRIPTOR and field.message_type is None
            if field.containing_oneof is None and not is_session and random.random() < chance:
                chosen.append(field)
        fields = {
            field.name: [self._value(field, depth) for _ in range(random.choice((1, 1, 1, 2)))]
            if field.is_repeated
            else self._value(field, depth)
            for field in chosen
            if depth < 5 or field.message_type is None
        }
        if message.name == "RangeRequest" and random.random() < 0.4:  # This form needs no permission.
            fields |= {"count_only": True, "without_count": True, "limit": random.randrange(3)}
        if message.name == "UpdateRequest" and fields.get("expiry") != UpdateRequest.ATTACH:
            fields.pop("lease", None)
        if message.name == "PutsRequest":
            fields["values"] = [b"1"] * len(fields.get("keys", ()))
        return fields

    def _value(self, field: FieldDescriptor, depth: int) -> Any:
        random = self._random
        if field.message_type is not None:
            return self._fields(field.message_type, depth + 1)
        if field.enum_type is not None:
            return random.choice(field.enum_type.values).number
        if field.type == field.TYPE_BYTES:
            return random.choice((b"1", b"5") if field.name == "value" else random.choice((USABLE, BORDERLINE, KEYS)))
        if field.type == field.TYPE_STRING:
            return "other"
        if field.name == "ttl_ms":
            return HOUR_MS
        return field.type == field.TYPE_BOOL or random.choice((1, 2, 3, 4, 5, 12))


async def populate(cluster: Cluster, world: int) -> None:
    """As another user, write keys and take locks. The worlds differ in everything that the user may not read.

    A delete reports whether its key existed, so the keys that the user may write exist in both worlds.
    """

    async def do(**request: Any) -> None:
        result = await execute(cluster.nodes[0], Command(**request), as_user("other"))
        assert isinstance(result, Reply), result

    for shard in ([key for key in KEYS if key < SPLIT_KEY], [key for key in KEYS if key >= SPLIT_KEY]):
        keys = [key for n, key in enumerate(shard) if has(READ, key) or has(WRITE, key) or n % 2 == world]
        for version in (b"", b"0"):
            puts = [
                {"key": key, "value": (b"1" if has(READ, key) else b"%d" % (3 + 4 * world)) + version} for key in keys
            ]
            await do(txn={"then": [{"put": put} for put in puts]})
    await do(leased_put={"put": {"key": (b"a", b"c\xff")[world]}, "lease": LEASE, "ttl_ms": HOUR_MS})
    await do(acquire={"name": b"i", "owner": OWNER, "ttl_ms": HOUR_MS})
    await do(leased_put={"put": {"key": b"e"}, "lease": OWNER})
    for number, name in enumerate(((b"a", b"n"), (b"e", b"z"))[world]):
        await do(acquire={"name": name, "owner": 100 + number, "ttl_ms": HOUR_MS})


async def protected_state(cluster: Cluster) -> object:
    """Return the keys and locks that the user may not change."""
    host = cluster.nodes[0]
    rows = (await execute(host, Command(range={"key": b"\0", "range_end": b"\0"}), ROOT)).range.kvs
    locks = (await execute(host, Command(locks={}), ROOT)).locks.locks
    held = [(each.name, each.revision, each.waiter_count) for each in locks if not has(LOCK, each.name)]
    return [row for row in rows if not has(WRITE, row.key)], held


def responses(seed: int, world: int) -> list[tuple[Command, Any]]:
    """Send the commands of a seed, check that they change nothing that is protected, and return the responses."""
    results, generator = [], Generator(seed)
    write_only = [key for key in KEYS if has(WRITE, key) and not has(READ, key)]
    secrets = {"keys": write_only, "values": [b"%d" % (3 + 4 * world)] * len(write_only)}

    async def scenario(cluster: Cluster) -> None:
        grants = [AccessGrant(permission=each, start=start, end=end) for each, (start, end) in RANGES.items()]
        await turn_on(
            cluster, *new_user("user", grants), *new_user("other", [AccessGrant(permission=p) for p in RANGES])
        )
        await cluster.client().split(SPLIT_KEY)
        await populate(cluster, world)
        before = await protected_state(cluster)
        for number in range(COMMANDS):
            if number % 10 == 0:  # The user soon overwrites these keys, which removes their differences.
                await execute(cluster.nodes[0], Command(puts=secrets), as_user("other"))
            command = generator.command()
            result = await execute(cluster.nodes[0], command, as_user("user"), timeout_ms=100)
            results.append((command, result))
            if number % 50 == 49:
                assert await protected_state(cluster) == before, [each for each, _ in results[-50:]]

    run(scenario, seed=seed, size=1)
    return results


@pytest.mark.parametrize("seed", [0])
def test_responses_do_not_depend_on_unreadable_keys_and_unwritable_keys_do_not_change(seed: int) -> None:
    first, second = responses(seed, 0), responses(seed, 1)
    for (command, one), (_, other) in zip(first, second, strict=True):
        assert one == other, command
    executed = Counter(command.WhichOneof("request") for command, result in first if not isinstance(result, Error))
    assert {"get", "range", "put", "delete", "update", "txn", "changes", "revoke", "leases", "locks"} <= set(executed)
    assert executed.total() > COMMANDS / 4
