"""The commands that exist for etcd's API: pins, exclusive grants, pages of a lease's keys and signed lease ids."""

import pytest

from ostraka.v1.common_pb2 import INVALID, LEASE_EXISTS, PERMISSION_DENIED
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import Compare
from ostraka_server.base.levels import HIGHEST, Level
from ostraka_server.replica.calls import lease_responses
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.responses import ReplyBuilder
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.commands.table import request_in
from ostraka_server.wire.entry_pb2 import Entry
from tests.server.rules.machine.commands import batch, put, txn
from tests.server.rules.machine.txn.staging import Shard, leased


def pin(key=b"\0", end=b"", **fields):
    return Command(pin={"key": key, "end": end, **fields})


def create(lease=7, ttl_ms=1000, user=""):
    actor = {"user": user, "enforced": True} if user else None
    return Command(create_lease={"lease": lease, "ttl_ms": ttl_ms}, actor=actor)


def is_split(shard, at):
    """Apply a split, and return whether it had an effect."""
    machine = shard.machine
    machine.apply(machine.applied_slot + 1, Entry(format=HIGHEST, split={"group": 99, "at": at}).SerializeToString())
    return machine.key_range.end == at


@pytest.mark.deep
def test_a_pin_prevents_splits_after_a_restart_until_it_is_removed():
    shard = Shard(pin())
    shard.restart()
    assert not is_split(shard, b"m") and shard.machine.revision == 1
    shard.apply(pin(release=True))
    shard.restart()
    assert is_split(shard, b"m")


@pytest.mark.parametrize("wanted", [pin(), pin(end=b"n"), pin(end=b"l"), pin(b"a", b"m")])
def test_a_pin_fails_unless_it_names_the_exact_key_range(wanted):
    shard = Shard()
    assert is_split(shard, b"m")
    assert shard.apply(wanted)[0].reason == INVALID and not shard.machine.key_range.is_pinned
    assert not isinstance(shard.apply(pin(end=b"m"))[0], Rejected) and shard.machine.key_range.is_pinned


def test_a_child_shard_keeps_a_pin_of_its_own_and_the_digest_covers_it():
    child, unpinned = Shard().split(b"m"), Shard().split(b"m")
    child.apply(pin(b"m"))
    unpinned.apply(pin(b"m", release=True))
    assert child.machine.digest != unpinned.machine.digest
    assert not is_split(child, b"t") and is_split(unpinned, b"t")


@pytest.mark.parametrize("command", [pin(), create(), txn(Compare(key=b"k", signed_lease=0))])
def test_the_commands_are_unknown_below_level_10(command):
    assert Shard(level=Level.LEASES).apply(command)[0].reason == INVALID


def test_an_exclusive_grant_does_not_renew_and_can_reuse_the_id_of_an_ended_lease():
    shard = Shard()
    (results,) = shard.apply(batch(create(user="ann"), create(ttl_ms=5000)), time_ms=100)
    assert (results.results[0].numbers, results.results[1].reason) == ((1000, 7), LEASE_EXISTS)
    assert shard.apply(create(user="ann"), time_ms=1100)[0].numbers == (1000, 7)
    assert [each.reason for each in shard.apply(create(user="ann"), create(user="bob"))] == [
        LEASE_EXISTS,
        PERMISSION_DENIED,
    ]


def keys_page(shard, after=b"", **fields):
    command = Command(lease_keys={"key": b"a", "lease": 7, "after": after}, **fields)
    replies = ReplyBuilder(cluster=0, shard=0, node="", range_bytes_max=0)
    return replies.to_lease_read(Call(b"", command, 0.0, print), shard.machine, 0, 0, 0.0).leases


def test_the_pages_of_a_lease_have_every_key_once_in_order(monkeypatch):
    monkeypatch.setattr(lease_responses, "KEY_PAGE_BYTES", 2)
    shard = Shard(create(user="ann"), *(leased(key, 7) for key in (b"d", b"a", b"long", b"b", b"z")))
    pages = [keys_page(shard, after) for after in (b"", b"b", b"long")]
    assert [(page.leases[0].keys, page.more) for page in pages] == [
        ([b"a", b"b"], True),
        ([b"d", b"long"], True),
        ([b"z"], False),
    ]
    assert not keys_page(shard, actor={"user": "bob", "enforced": True}).leases


def test_a_signed_compare_orders_high_lease_ids_below_zero():
    shard = Shard(create(2**64 - 5), leased(b"k", 2**64 - 5))

    def holds(operator, **target):
        return shard.apply(txn(Compare(key=b"k", operator=operator, **target)))[0].succeeded

    assert holds(Compare.EQUAL, signed_lease=-5) and holds(Compare.LESS, signed_lease=0)
    assert holds(Compare.GREATER, signed_lease=-6) and holds(Compare.GREATER, lease=0)


@pytest.mark.parametrize("target", ["BY_VERSION", "BY_VALUE", "BY_MOD_REVISION"])
def test_a_descending_order_with_ascending_ties_needs_level_10(target):
    writes = (
        txn(then=[put(key, b"v") for key in (b"a", b"b", b"c", b"d")]),
        txn(then=[put(b"b", b"vv"), put(b"d", b"vv")]),
    )
    order = {"sort_order": "DESCENDING_TIES_ASCENDING", "sort_target": target}
    read = txn(then=[Command(range={"key": b"a", "range_end": b"z", "limit": 3, **order})])
    assert [row.key for row in Shard(*writes).apply(read)[0].results[0].found.rows] == [b"b", b"d", b"a"]
    assert Shard(level=Level.LEASES).apply(read)[0].reason == INVALID


def test_every_request_that_names_a_lease_has_its_user_as_the_actor():
    attach = Command(update={"key": b"k", "expiry": "ATTACH", "lease": 7})
    nested, listing = txn(otherwise=[txn(then=[attach])]), Command(lease_keys={"lease": 7})
    for spec, request in map(request_in, (attach, batch(attach), nested, create(), listing)):
        assert spec.uses_leases(request), request
