"""What every kind of request is about."""

from __future__ import annotations

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import Compare, LeasedPutRequest, Operation, PutRequest, TxnRequest
from ostraka.v1.lease_pb2 import GrantRequest, LeasesRequest, RenewRequest, RevokeRequest
from ostraka.v1.lock_pb2 import (
    AcquireRequest,
    Fence,
    FencedRequest,
    LocksRequest,
    ProclaimRequest,
    ReleaseRequest,
    WaitRequest,
)
from ostraka.v1.transaction_pb2 import (
    Attempt,
    CommitRequest,
    ForgetRequest,
    OutcomeRequest,
    ResolveRequest,
    StageRequest,
)
from ostraka_server.commands.bounds import after_prefix
from ostraka_server.machine import reach
from ostraka_server.machine.reach import Reach
from tests.machine.commands import (
    batch,
    close,
    compact,
    delete,
    get,
    gets,
    operation,
    put,
    puts,
    register,
    requested,
    scan,
    txn,
)

KINDS = Command.DESCRIPTOR.oneofs_by_name["request"].fields


def reach_of(command):
    return reach(command.WhichOneof("request"), requested(command))


def only(key):
    """The reach of a request about one key."""
    return Reach(key, key + b"\0")


def leased(key):
    return Command(leased_put=LeasedPutRequest(put=PutRequest(key=key), lease=5))


def fenced(*locks, **write):
    return Command(fenced=FencedRequest(fences=[Fence(name=name, token=1) for name in locks], **write))


ANCHORED = Attempt(anchor=b"k")
ONE_KEY = {
    "get": get(b"k"),
    "put": put(b"k"),
    "delete": delete(b"k"),
    "range": scan(b"k"),
    "puts": puts((b"k", b"")),
    "gets": gets(b"k"),
    "txn": txn(then=[put(b"k")]),
    "leased_put": leased(b"k"),
    "fenced": fenced(b"k", put=PutRequest(key=b"k")),
    "batch": batch(put(b"k")),
    "grant": Command(grant=GrantRequest(key=b"k", lease=5)),
    "renew": Command(renew=RenewRequest(key=b"k", leases=[5])),
    "revoke": Command(revoke=RevokeRequest(key=b"k", lease=5)),
    "leases": Command(leases=LeasesRequest(key=b"k")),
    "acquire": Command(acquire=AcquireRequest(name=b"k", owner=5)),
    "release": Command(release=ReleaseRequest(name=b"k", owner=5)),
    "token_floor": Command(token_floor={"name": b"k", "floor": 5}),
    "proclaim": Command(proclaim=ProclaimRequest(name=b"k", token=5)),
    "wait": Command(wait=WaitRequest(name=b"k", owner=5)),
    "locks": Command(locks=LocksRequest(name=b"k")),
    "stage": Command(stage=StageRequest(start=b"k", end=b"k\0")),
    "commit": Command(commit=CommitRequest(start=b"k", end=b"k\0")),
    "resolve": Command(resolve=ResolveRequest(start=b"k", end=b"k\0")),
    "outcome": Command(outcome=OutcomeRequest(attempt=ANCHORED)),
    "forget": Command(forget=ForgetRequest(attempts=[ANCHORED])),
}
OF_NO_KEY = {"compact": compact(5), "register": register(7), "close": close(7)}


@pytest.mark.parametrize("kind", [field.name for field in KINDS])
def test_every_kind_that_names_a_key_is_about_it(kind):
    """A kind that is new, and not known to `reach`, would be carried out by any shard."""
    command = ONE_KEY.get(kind) or OF_NO_KEY[kind]
    assert command.WhichOneof("request") == kind
    assert reach_of(command) == (only(b"k") if kind in ONE_KEY else None)


@pytest.mark.parametrize("command", [scan, delete])
def test_ranges_reach_to_their_end(command):
    assert reach_of(command(b"a", b"c")) == (b"a", b"c")
    assert reach_of(command(b"a", b"a\0")) == only(b"a")
    assert reach_of(command(b"a", b"\0")) == (b"a", None), "from the key on"
    assert reach_of(command(b"\0", b"\0")) == (b"\0", None), "all keys"


def test_several_keys_reach_from_the_least_to_the_greatest_in_any_order():
    assert reach_of(puts((b"m", b""), (b"z", b""), (b"c", b""))) == (b"c", b"z\0")
    assert reach_of(gets(b"m\0", b"m")) == (b"m", b"m\0\0")
    assert reach_of(puts()) is None


@pytest.mark.parametrize(
    "command",
    [
        txn(Compare(key=b"z", version=1), then=[put(b"a")]),
        txn(Compare(key=b"z", held=1), then=[put(b"a")]),
        txn(then=[put(b"a")], otherwise=[get(b"z")]),
        Command(txn=TxnRequest(then=[operation(delete(b"a")), Operation(leased_put=leased(b"z").leased_put)])),
        txn(then=[put(b"a"), txn(otherwise=[txn(Compare(key=b"z", version=1))])]),
        txn(then=[scan(b"a", b"z\0")]),
        txn(Compare(key=b"a", range_end=b"z\0", version=1)),
    ],
    ids=str,
)
def test_a_transaction_is_about_all_that_is_in_it_however_deep(command):
    assert reach_of(command) == (b"a", b"z\0")


def test_one_open_range_opens_the_whole():
    assert reach_of(txn(then=[scan(b"m", b"\0"), put(b"a"), put(b"z")])) == (b"a", None)
    assert reach_of(batch(put(b"z"), delete(b"c", b"\0"))) == (b"c", None)
    assert reach_of(txn()) is None


def test_a_batch_is_about_what_its_commands_name():
    acquire = Command(acquire=AcquireRequest(name=b"x", owner=5))
    assert reach_of(batch(put(b"m"), acquire, fenced(b"b", put=PutRequest(key=b"n")))) == (b"b", b"x\0")
    of_no_key = Command(renew=RenewRequest(leases=[5]))
    assert reach_of(batch(put(b"m"), of_no_key, Command())) == only(b"m")
    assert reach_of(batch(of_no_key)) is None


def test_a_fenced_write_is_about_its_locks_too():
    assert reach_of(fenced(b"z", b"m", put=PutRequest(key=b"a"))) == (b"a", b"z\0")
    assert reach_of(fenced(b"a", txn=txn(then=[put(b"k"), scan(b"z", b"\0")]).txn)) == (b"a", None)
    assert reach_of(fenced(b"m")) == only(b"m")


def test_locks_are_listed_by_name_by_prefix_or_by_what_a_shard_has():
    def listed(**request):
        return reach_of(Command(locks=LocksRequest(**request)))

    assert listed(name=b"jobs/", prefix=True) == (b"jobs/", b"jobs0")
    assert listed() == listed(prefix=True) == (b"", None)
    assert listed(name=b"jobs/", prefix=True, start=b"k") == (b"k", None)
    assert listed(end=b"k") == (b"", b"k")


def test_leases_are_listed_of_a_key_or_of_what_a_shard_has():
    def listed(**request):
        return reach_of(Command(leases=LeasesRequest(**request)))

    assert listed() is None
    assert listed(key=b"a", start=b"k", end=b"m") == (b"k", b"m")
    assert listed(start=b"k") == (b"k", None)
    assert listed(end=b"k") == (b"", b"k")


def test_who_names_no_key_asks_no_shard_in_particular():
    assert reach_of(Command(grant=GrantRequest(lease=5))) is None
    assert reach_of(get(b"")) is None


@pytest.mark.parametrize(
    ("prefix", "after"),
    [
        (b"a", b"b"),
        (b"a\0", b"a\1"),
        (b"a\xff", b"b"),
        (b"a\xfe\xff\xff", b"a\xff"),
        (b"\xff\xff", None),
        (b"", None),
    ],
)
def test_the_first_key_after_a_prefix(prefix, after):
    assert after_prefix(prefix) == after
    assert after is None or not after.startswith(prefix)
