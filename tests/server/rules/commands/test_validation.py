from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

import pytest

from ostraka.v1 import common_pb2
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import (
    CompactRequest,
    Compare,
    GetRequest,
    LeasedPutRequest,
    Operation,
    PutsRequest,
    RangeRequest,
    TxnRequest,
)
from ostraka.v1.lease_pb2 import GrantRequest, RenewRequest, RevokeRequest
from ostraka.v1.lock_pb2 import AcquireRequest, Fence, FencedRequest, LockClient, ProclaimRequest, ReleaseRequest
from ostraka_server.rules.commands.results import PutResult, Rejected
from ostraka_server.rules.commands.txn_validation import TXN_DEPTH_MAX
from ostraka_server.rules.commands.validation import (
    FENCES_MAX,
    KEYS_TOGETHER_MAX,
    LOCK_VALUE_BYTES_MAX,
    TTL_MS_MAX,
    TTL_MS_MIN,
    check_transaction,
)
from tests.server.rules.machine.bases import apply, empty
from tests.server.rules.machine.commands import batch, delete, entry, get, gets, put, puts, scan, txn, validate


@dataclass(frozen=True)
class Sizes:
    key_bytes_max: int = 4
    value_bytes_max: int = 8
    txn_operations_max: int = 4


ABSENT = Compare(key=b"k", version=0)
local_get = Command(get=GetRequest(key=b"k", strength=common_pb2.SERIALIZABLE))


def nested(depth: int) -> Command:
    """Return `depth` transactions that are nested in each other."""
    return txn(then=[nested(depth - 1)]) if depth > 1 else txn()


@pytest.mark.parametrize(
    "command",
    [
        get(b"k"),
        scan(b"k"),
        scan(b"k", b"k"),  # The empty remainder after the last key of a range.
        scan(b"k", b"\0"),
        scan(b"full\0", b"next\0"),  # A page that begins right after a key of the maximum length.
        put(b"full", b"8 bytes!"),
        delete(b"a", b"b"),
        puts((b"k", b"8 bytes!"), (b"k", b""), (b"full", b"")),
        gets(b"k", b"full"),
        txn(),
        txn(ABSENT, then=[put(b"k", b"8 bytes!"), delete(b"l"), get(b"k")], otherwise=[scan(b"k", b"\0")]),
        txn(then=[put(b"k")], otherwise=[put(b"k")]),
        txn(then=[txn(then=[put(b"k")], otherwise=[put(b"k"), delete(b"a", b"b")])]),
        txn(then=[txn(then=[put(b"k")], otherwise=[delete(b"a", b"z")])]),
        txn(then=[delete(b"a", b"z"), delete(b"k"), txn(then=[delete(b"a", b"\0")])]),
        txn(then=[put(b"k"), delete(b"a", b"k"), delete(b"k\0", b"\0")]),
        txn(then=[get(b"k")] * 4, otherwise=[get(b"k")] * 4),
        txn(then=[txn(then=[get(b"k")]), txn(ABSENT)]),
    ],
)
def test_valid_requests_pass(command: Command) -> None:
    assert validate(command, Sizes()) is None


@pytest.mark.parametrize(
    ("command", "reason", "message"),
    [
        (get(b""), common_pb2.INVALID, "key is empty"),
        (put(b"", b"v"), common_pb2.INVALID, "key is empty"),
        (scan(b"", b"\0"), common_pb2.INVALID, "key is empty"),
        (delete(b"", b"z"), common_pb2.INVALID, "key is empty"),
        (scan(b"b", b"a"), common_pb2.INVALID, "range_end must not sort before key"),
        (delete(b"b", b"a"), common_pb2.INVALID, "range_end must not sort before key"),
        (Command(), common_pb2.INVALID, "no request"),
        (put(b"5byte", b""), common_pb2.TOO_LARGE, "key_bytes_max (4)"),
        (get(b"5byte"), common_pb2.TOO_LARGE, "key_bytes_max (4)"),
        (scan(b"k", b"k6byte"), common_pb2.TOO_LARGE, "key_bytes_max (4)"),
        (Command(get=GetRequest(key=b"k", revision=2, at_unix_ms=1)), common_pb2.INVALID, "revision and at_unix_ms"),
        (Command(get=GetRequest(key=b"k", strength=3)), common_pb2.INVALID, "strength 3"),  # type: ignore[arg-type]
        (Command(range=RangeRequest(key=b"k", strength=3)), common_pb2.INVALID, "strength 3"),  # type: ignore[arg-type]
        (Command(compact=CompactRequest()), common_pb2.INVALID, "revision must be at least 1"),
        (Command(compact=CompactRequest(revision=1, all_history=True)), common_pb2.INVALID, "cannot be combined"),
        (Command(range=RangeRequest(key=b"k", sort_order=4)), common_pb2.INVALID, "sort_order 4"),  # type: ignore[arg-type]
        (Command(range=RangeRequest(key=b"k", sort_target=5)), common_pb2.INVALID, "sort_target 5"),  # type: ignore[arg-type]
        (put(b"k", b"nine byte"), common_pb2.TOO_LARGE, "value_bytes_max (8)"),
        # One invalid member invalidates the whole request.
        (puts(), common_pb2.INVALID, "keys; got 0"),
        (gets(), common_pb2.INVALID, "keys; got 0"),
        (gets(*[b"k"] * (KEYS_TOGETHER_MAX + 1)), common_pb2.INVALID, f"1 to {KEYS_TOGETHER_MAX}"),
        (puts((b"k", b""), (b"", b"")), common_pb2.INVALID, "a key is empty"),
        (Command(puts=PutsRequest(keys=[b"k", b"l"], values=[b""])), common_pb2.INVALID, "2 keys and 1 values"),
        (puts((b"k", b""), (b"5byte", b"")), common_pb2.TOO_LARGE, "key_bytes_max (4)"),
        (gets(b"k", b"5byte"), common_pb2.TOO_LARGE, "key_bytes_max (4)"),
        (puts((b"k", b""), (b"k", b"nine byte")), common_pb2.TOO_LARGE, "value_bytes_max (8)"),
        # Each part of a transaction is validated like a standalone request.
        (txn(then=[get(b"")]), common_pb2.INVALID, "key is empty"),
        (txn(otherwise=[txn(otherwise=[put(b"")])]), common_pb2.INVALID, "key is empty"),
        (txn(Compare(version=1)), common_pb2.INVALID, "key is empty"),
        (txn(Compare(key=b"b", range_end=b"a", version=1)), common_pb2.INVALID, "range_end must not sort before key"),
        (txn(then=[put(b"k", b"nine byte")]), common_pb2.TOO_LARGE, "value_bytes_max (8)"),
        (txn(Compare(key=b"5byte", version=1)), common_pb2.TOO_LARGE, "key_bytes_max (4)"),
        (txn(Compare(key=b"k", value=b"nine byte")), common_pb2.TOO_LARGE, "value_bytes_max (8)"),
        # These options are allowed only in standalone requests.
        (txn(then=[local_get]), common_pb2.INVALID, "cannot set strength"),
        (txn(then=[Command(get=GetRequest(key=b"k", min_revision=3))]), common_pb2.INVALID, "cannot set min_revision"),
        (txn(then=[Command(get=GetRequest(key=b"k", at_unix_ms=3))]), common_pb2.INVALID, "cannot set at_unix_ms"),
        (
            txn(then=[Command(range=RangeRequest(key=b"k", max_staleness_ms=3))]),
            common_pb2.INVALID,
            "cannot set max_staleness_ms",
        ),
        # The structure of a transaction is validated.
        (txn(Compare(key=b"k")), common_pb2.INVALID, "no target"),
        (txn(Compare(key=b"k", version=1, operator=cast(Any, 9))), common_pb2.INVALID, "invalid operator"),
        (Command(txn=TxnRequest(then=[Operation()])), common_pb2.INVALID, "no request"),
        (
            Command(txn=TxnRequest(then=[Operation(txn=TxnRequest(then=[Operation()]))])),
            common_pb2.INVALID,
            "no request",
        ),
        (nested(TXN_DEPTH_MAX + 1), common_pb2.INVALID, "TXN_DEPTH_MAX (8)"),
        # No key may be changed twice.
        (txn(then=[put(b"k"), put(b"k")]), common_pb2.INVALID, "b'k' is put twice"),
        (txn(otherwise=[put(b"k"), put(b"k")]), common_pb2.INVALID, "b'k' is put twice"),
        (txn(then=[put(b"k"), delete(b"k")]), common_pb2.INVALID, "b'k' is put twice"),
        (txn(then=[delete(b"k"), put(b"k")]), common_pb2.INVALID, "b'k' is put twice"),
        (txn(then=[delete(b"a", b"l"), put(b"k")]), common_pb2.INVALID, "b'k' is put twice"),
        (txn(then=[put(b"k"), delete(b"a", b"\0")]), common_pb2.INVALID, "b'k' is put twice"),
        (txn(then=[put(b"k"), txn(then=[put(b"k")])]), common_pb2.INVALID, "b'k' is put twice"),
        (txn(then=[txn(then=[put(b"k")]), txn(otherwise=[put(b"k")])]), common_pb2.INVALID, "b'k' is put twice"),
        (txn(then=[txn(otherwise=[put(b"k")]), delete(b"a", b"z")]), common_pb2.INVALID, "b'k' is put twice"),
        (txn(then=[txn(then=[put(b"k")]), txn(then=[delete(b"k")])]), common_pb2.INVALID, "b'k' is put twice"),
        (txn(then=[txn(then=[txn(then=[put(b"k")]), put(b"k")])]), common_pb2.INVALID, "b'k' is put twice"),
        # The number of operations is limited.
        (txn(*[ABSENT] * 5), common_pb2.TOO_LARGE, "txn_operations_max (4)"),
        (txn(otherwise=[get(b"k")] * 5), common_pb2.TOO_LARGE, "txn_operations_max (4)"),
        (txn(then=[txn(then=[get(b"k")] * 2), txn(ABSENT)]), common_pb2.TOO_LARGE, "5 compares or operations"),
        (txn(then=[nested(5)]), common_pb2.TOO_LARGE, "txn_operations_max (4)"),
    ],
)
def test_invalid_requests_are_rejected_with_their_cause(
    command: Command, reason: common_pb2.Reason.ValueType, message: str
) -> None:
    rejected = validate(command, Sizes(txn_operations_max=100 if "DEPTH" in message else 4))
    assert rejected is not None and rejected.reason == reason and message in rejected.message


@pytest.mark.parametrize(
    "command",
    [
        *(puts(), puts((b"k", b""), (b"", b"")), Command(puts=PutsRequest(keys=[b"k"])), gets(b"k")),
        *(b"\xff\xff", b"", put(b"", b"v"), delete(b"b", b"a"), get(b"k"), scan(b"k", b"\0")),
        *(txn(then=[put(b"")]), txn(then=[put(b"k"), put(b"k")]), nested(TXN_DEPTH_MAX + 1)),
    ],
)
def test_invalid_command_in_an_entry_is_rejected_without_affecting_others(command: Command | bytes) -> None:
    machine = empty()
    first, rejected, last = apply(machine, entry(put(b"a"), command, put(b"b")))
    assert isinstance(rejected, Rejected) and rejected.reason == common_pb2.INVALID
    assert (first, last, machine.revision) == (PutResult(2, None), PutResult(3, None), 3)


def test_limits_are_not_enforced_at_apply() -> None:
    """Limits are configuration, which may differ between replicas, but all replicas must execute the same commands."""
    machine = empty()
    apply(machine, entry(put(bytes(1 << 16), bytes(1 << 21))))
    assert machine.revision == 2
    apply(machine, entry(txn(then=[put(b"%d" % number) for number in range(200)])))
    assert machine.revision == 3


def acquire(**others: Any) -> Command:
    return Command(acquire=AcquireRequest(**{"name": b"door", "owner": 1, "ttl_ms": TTL_MS_MIN} | others))


def fenced(put: Command, *names: bytes) -> Command:
    fences = [Fence(name=name, token=1) for name in names or (b"door",)]
    return Command(fenced=FencedRequest(fences=fences, put=put.put))


def leased(put: Command, lease: int = 1, ttl_ms: int = 0) -> Command:
    return Command(leased_put=LeasedPutRequest(put=put.put, lease=lease, ttl_ms=ttl_ms))


@pytest.mark.parametrize("within", [fenced, leased, batch, lambda put: batch(fenced(put)), lambda put: txn(then=[put])])
def test_nested_put_is_rejected_like_a_standalone_put(within: Callable[[Command], Command]) -> None:
    assert validate(within(put(b"full", b"8 bytes!")), Sizes()) is None
    for bad in (put(b""), put(b"5byte"), put(b"k", b"nine byte")):
        alone, rejected = (validate(command, Sizes()) for command in (bad, within(bad)))
        assert alone is not None and rejected is not None and rejected.reason == alone.reason


LARGEST = b"v" * LOCK_VALUE_BYTES_MAX


@pytest.mark.parametrize(
    "command",
    [
        Command(grant=GrantRequest(lease=1, ttl_ms=TTL_MS_MIN)),
        Command(grant=GrantRequest(lease=1, ttl_ms=TTL_MS_MAX)),
        Command(renew=RenewRequest(leases=[1] * KEYS_TOGETHER_MAX)),
        Command(renew=RenewRequest(leases=[1], ttl_ms=1, add=True)),
        Command(revoke=RevokeRequest(lease=1)),
        acquire(value=LARGEST),
        Command(proclaim=ProclaimRequest(name=b"door", token=1, value=LARGEST)),
        Command(release=ReleaseRequest(name=b"door", owner=1)),
        Command(release=ReleaseRequest(name=b"door", force=True)),
        leased(put(b"k"), ttl_ms=TTL_MS_MIN),
        fenced(put(b"k"), *[b"door"] * FENCES_MAX),
        batch(*[put(b"k")] * KEYS_TOGETHER_MAX),
    ],
)
def test_valid_lease_and_lock_requests_pass(command: Command) -> None:
    assert validate(command, Sizes()) is None


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (Command(grant=GrantRequest(lease=1, ttl_ms=TTL_MS_MIN - 1)), "(366 days); got 99"),
        (Command(grant=GrantRequest(lease=1, ttl_ms=TTL_MS_MAX + 1)), "366 days"),
        (Command(grant=GrantRequest(ttl_ms=TTL_MS_MIN)), "lease must not be 0"),
        (Command(renew=RenewRequest()), "leases; got 0"),
        (Command(renew=RenewRequest(leases=[1] * (KEYS_TOGETHER_MAX + 1))), "1 to 4096 leases"),
        (Command(renew=RenewRequest(leases=[1], ttl_ms=1)), "(366 days); got 1"),
        (Command(revoke=RevokeRequest()), "lease must not be 0"),
        (acquire(owner=0), "owner must not be 0"),
        (acquire(ttl_ms=0), "(366 days); got 0"),
        (acquire(name=b""), "the lock name is empty"),
        (acquire(name=b"5byte"), "key_bytes_max (4)"),
        (acquire(value=LARGEST + b"v"), "store larger data in a key"),
        (acquire(by=LockClient(label="v" * LOCK_VALUE_BYTES_MAX)), "host and label together"),
        (Command(proclaim=ProclaimRequest(name=b"door", token=1, value=LARGEST + b"v")), "store larger data in a key"),
        (Command(release=ReleaseRequest(name=b"door")), "set exactly one of owner"),
        (Command(release=ReleaseRequest(name=b"door", owner=1, force=True)), "set exactly one of owner"),
        (Command(release=ReleaseRequest(owner=1)), "the lock name is empty"),
        (leased(put(b"k"), lease=0), "lease must not be 0"),
        (leased(put(b"k"), ttl_ms=1), "(366 days); got 1"),
        (fenced(put(b"k"), *[b"door"] * (FENCES_MAX + 1)), "1 to 16 fences"),
        (Command(fenced=FencedRequest(put=put(b"k").put)), "fences; got 0"),
        (fenced(put(b"k"), b""), "each fence must have a lock name"),
        (fenced(put(b"k"), b"door", b""), "each fence must have a lock name"),
        (fenced(put(b"k"), b"5byte"), "key_bytes_max (4)"),
        (Command(fenced=FencedRequest(fences=[Fence(name=b"door", token=1)])), "contains no write"),
        (batch(), "commands; got 0"),
        (batch(*[put(b"k")] * (KEYS_TOGETHER_MAX + 1)), "1 to 4096 commands"),
    ],
)
def test_invalid_lease_and_lock_requests_are_rejected_with_their_cause(command: Command, message: str) -> None:
    rejected = validate(command, Sizes())
    assert rejected is not None and message in rejected.message


def test_nesting_depth_of_transactions_is_limited() -> None:
    assert check_transaction(nested(TXN_DEPTH_MAX).txn) is None
    assert check_transaction(nested(TXN_DEPTH_MAX + 1).txn) is not None
