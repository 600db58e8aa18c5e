"""Validates requests. Shape rules are part of the entry format, and limits are configuration (see DESIGN.md)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol, cast

from ostraka.v1 import common_pb2
from ostraka.v1.common_pb2 import Strength
from ostraka.v1.exchange_pb2 import BatchRequest, Command
from ostraka.v1.kv_pb2 import (
    CompactRequest,
    Compare,
    DeleteRequest,
    GetRequest,
    GetsRequest,
    LeasedPutRequest,
    PutRequest,
    PutsRequest,
    RangeRequest,
    SortOrder,
    SortTarget,
    TxnRequest,
)
from ostraka.v1.lease_pb2 import GrantRequest, LeasesRequest, RenewRequest, RevokeRequest
from ostraka.v1.lock_pb2 import (
    AcquireRequest,
    FencedRequest,
    LocksRequest,
    ProclaimRequest,
    ReleaseRequest,
    TokenFloorRequest,
    WaitRequest,
)
from ostraka.v1.session_pb2 import CloseRequest, RegisterRequest
from ostraka.v1.transaction_pb2 import (
    CommitRequest,
    ForgetRequest,
    OutcomeRequest,
    Part,
    ResolveRequest,
    StageRequest,
)
from ostraka_server.commands.bounds import FROM_KEY_ON
from ostraka_server.commands.results import Rejected
from ostraka_server.commands.txn_validation import OPERATORS, operations, pieces, problem_of


class Limits(Protocol):
    """The size limits from a node's configuration."""

    @property
    def key_bytes_max(self) -> int: ...

    @property
    def value_bytes_max(self) -> int: ...

    @property
    def txn_operations_max(self) -> int: ...


KEYS_TOGETHER_MAX = 4096
"""The maximum number of items in a batched request. A larger batch would delay the node's heartbeats."""

FENCES_MAX = 16
"""The maximum number of fences on one write."""

LOCK_VALUE_BYTES_MAX = 4096
"""The maximum size of a lock's value, and of the description of its client."""

TTL_MS_MIN = 100
TTL_MS_MAX = 366 * 24 * 3600 * 1000

TOKEN_FLOOR_LIMIT = 1 << 63
"""A floor must be lower than this, which leaves room for tokens in 64 bits."""

Many = PutsRequest | GetsRequest
OfKeys = GetRequest | RangeRequest | PutRequest | DeleteRequest | Compare
OfClients = RegisterRequest | CloseRequest
OfLeases = GrantRequest | RenewRequest | RevokeRequest | LeasesRequest
OfLocks = AcquireRequest | ReleaseRequest | ProclaimRequest | LocksRequest | WaitRequest | TokenFloorRequest
Wrapped = LeasedPutRequest | FencedRequest
BetweenNodes = StageRequest | CommitRequest | ResolveRequest | OutcomeRequest | ForgetRequest
Request = (
    BetweenNodes | OfKeys | TxnRequest | CompactRequest | Many | OfClients | OfLeases | OfLocks | Wrapped | BatchRequest
)

Reading = GetRequest | RangeRequest
Ranged = RangeRequest | DeleteRequest | Compare

# Types are compared directly, because a failing `isinstance` on a message costs as much as the rest of the validation.
_OF_KEYS = (GetRequest, PutRequest, RangeRequest, DeleteRequest)
_BETWEEN_NODES = (StageRequest, CommitRequest, ResolveRequest, OutcomeRequest, ForgetRequest)
_MANY = (PutsRequest, GetsRequest)
_OF_CLIENTS = (RegisterRequest, CloseRequest)
_READS = (GetRequest, RangeRequest)
_OF_LEASES = (GrantRequest, RenewRequest, RevokeRequest, LeasesRequest)
_SMALL = frozenset(("grant", "renew", "revoke", "acquire", "release", "proclaim"))
_STRENGTHS = frozenset(Strength.values())
_RANGED = (RangeRequest, DeleteRequest, Compare)
_VALUED = (PutRequest, Compare)


def validate(request: Request | None, limits: Limits) -> Rejected | None:
    """Check a read or write at the gateway, before it uses any resources. Return an error or None.

    `request` is None if the command contains no request that this release knows.
    """
    kind = type(request)
    if kind in _SHAPES:
        name = cast(OfLeases, request).key if kind in _OF_LEASES else cast(OfLocks, request).name
        return _SHAPES[kind](request) or _refuse_bytes(len(name), 0, limits)
    if kind in _BETWEEN_NODES:
        return _invalid("this request is internal to the cluster: use a txn request instead")
    if kind in _OF_KEYS:
        of_keys = cast(OfKeys, request)
        return refuse_shape(of_keys) or _refuse_size(of_keys, limits)
    if kind in _MANY:
        many = cast(Many, request)
        return refuse_many(many) or _refuse_sizes(many, limits)
    if type(request) is TxnRequest:
        refused = _refuse_transaction_size(request, limits) or refuse_transaction_shape(request)
        return refused or _refuse_positions(request)
    if type(request) is CompactRequest:
        return None if request.revision else _invalid("revision must be at least 1: pass the oldest revision to keep")
    if kind in _OF_CLIENTS:
        return refuse_client(cast(OfClients, request))
    if type(request) is LeasedPutRequest:
        return refuse_leased_put(request) or _refuse_size(request.put, limits)
    if type(request) is FencedRequest:
        return _refuse_fenced_size(request, limits)
    if type(request) is BatchRequest:
        return refuse_batch(request) or _refuse_each(request, limits)
    return _invalid("the command contains no request: set one field of its `request` oneof")


def refuse_transaction_shape(request: TxnRequest) -> Rejected | None:
    """Check the shape of a transaction and of everything in it. See `refuse_shape`."""
    refused = next(filter(None, map(refuse_shape, pieces(request))), None)
    if refused is None and (problem := problem_of(request)):
        refused = _invalid(problem)
    return None if refused is None else _in_transaction(refused)


def refuse_many(request: Many) -> Rejected | None:
    """Check the shape of a batch of puts or gets. One invalid item fails the whole batch."""
    keys = request.keys
    if not 0 < len(keys) <= KEYS_TOGETHER_MAX:
        return _invalid(f"the request must have 1 to {KEYS_TOGETHER_MAX} keys; got {len(keys)}")
    if not all(keys):
        return _invalid("a key is empty")
    if type(request) is PutsRequest and len(request.values) != len(keys):
        return _invalid(
            f"the request must have one value for each key; got {len(keys)} keys and {len(request.values)} values"
        )
    return None


def refuse_client(request: OfClients) -> Rejected | None:
    """Check the shape of a request that registers or closes a session."""
    return None if request.client else _invalid("client must not be 0: choose a random 64-bit id")


def refuse_leased_put(request: LeasedPutRequest) -> Rejected | None:
    """Check the shape of a put with a lease."""
    if not request.lease:
        return _invalid("lease must not be 0: pass the id of a lease, or use a plain put")
    return refuse_shape(request.put) or (_refuse_ttl(request.ttl_ms) if request.ttl_ms else None)


def refuse_fenced(request: FencedRequest) -> Rejected | None:
    """Check the fences of a fenced write. The write itself is checked when it is executed."""
    if not 0 < len(request.fences) <= FENCES_MAX:
        return _invalid(f"a fenced write must have 1 to {FENCES_MAX} fences; got {len(request.fences)}")
    if not all(fence.name and fence.token for fence in request.fences):
        return _invalid("each fence must have a lock name and the non-zero token with which the lock was acquired")
    return None if request.WhichOneof("request") else _invalid("the fenced request contains no write: set one")


def refuse_part(part: Part) -> Rejected | None:
    """Check the shape of a part of a cross-shard transaction."""
    for check in part.checks:
        for compare in (*check.compares, *check.partial):
            if (refused := refuse_shape(compare)) is not None:
                return refused
            if compare.WhichOneof("target") is None or compare.operator not in OPERATORS:
                return _invalid("a compare has no target or an invalid operator")
    for operation in part.operations:
        kind = operation.WhichOneof("request") or "txn"
        request = operation.leased_put.put if kind == "leased_put" else getattr(operation, kind)
        if kind == "txn" or (refused := refuse_shape(request)) is not None:
            return _invalid("an operation is empty or malformed")
    return None


def refuse_batch(request: BatchRequest) -> Rejected | None:
    """Check the number and kinds of the commands in a batch. Each command is checked when it is executed."""
    commands = request.commands
    if not 0 < len(commands) <= KEYS_TOGETHER_MAX:
        return _invalid(f"a batch must have 1 to {KEYS_TOGETHER_MAX} commands; got {len(commands)}")
    for each in commands:
        kind = each.WhichOneof("request")
        if kind not in _SMALL and not _is_small(each, kind):
            return _invalid(f"a batch cannot contain this {kind or 'empty'} command: send it separately")
    return None


def _is_small(command: Command | FencedRequest, kind: str | None) -> bool:
    """Return whether the command writes a single key and returns no rows."""
    if kind == "fenced":
        fenced = cast(Command, command).fenced
        return _is_small(fenced, fenced.WhichOneof("request"))
    if kind == "delete":
        return not (command.delete.range_end or command.delete.prev_kv)
    put = command.put if kind == "put" else command.leased_put.put if kind == "leased_put" else None
    return put is not None and not put.prev_kv


def refuse_leasing(request: OfLeases | OfLocks) -> Rejected | None:
    """Check the shape of a lease or lock request."""
    return _SHAPES[type(request)](request)


def _refuse_grant(request: GrantRequest) -> Rejected | None:
    return _refuse_ttl(request.ttl_ms) if request.lease else _NO_LEASE


def _refuse_renew(request: RenewRequest) -> Rejected | None:
    if not 0 < len(request.leases) <= KEYS_TOGETHER_MAX:
        return _invalid(f"a renewal must have 1 to {KEYS_TOGETHER_MAX} leases; got {len(request.leases)}")
    if len(request.shards) > KEYS_TOGETHER_MAX:
        return _invalid(f"a renewal can list at most {KEYS_TOGETHER_MAX} shards; got {len(request.shards)}")
    return _refuse_ttl(request.ttl_ms) if request.ttl_ms and not request.add else None


def _refuse_acquire(request: AcquireRequest) -> Rejected | None:
    if not request.owner:
        return _invalid("owner must not be 0: choose a random 64-bit id")
    if request.by.ByteSize() > LOCK_VALUE_BYTES_MAX:
        return _too_large(f"host and label together exceed {LOCK_VALUE_BYTES_MAX} bytes: shorten them")
    return _refuse_shown(request) or _refuse_ttl(request.ttl_ms)


def _refuse_shown(request: AcquireRequest | ProclaimRequest) -> Rejected | None:
    if (size := len(request.value)) > LOCK_VALUE_BYTES_MAX:
        return _too_large(
            f"a lock's value can have at most {LOCK_VALUE_BYTES_MAX} bytes; got {size}: store larger data in a key"
        )
    return _refuse_nameless(request)


def _refuse_release(request: ReleaseRequest) -> Rejected | None:
    if bool(request.owner) == request.force:
        return _invalid(
            "set exactly one of owner (to release that owner's lock) and force (to release it from any holder)"
        )
    return _refuse_nameless(request)


def _refuse_token_floor(request: TokenFloorRequest) -> Rejected | None:
    if request.floor >= TOKEN_FLOOR_LIMIT:
        return _invalid(f"the token floor must be less than 2^63; got {request.floor}")
    return _refuse_nameless(request)


def _refuse_nameless(request: OfLocks) -> Rejected | None:
    return None if request.name else _invalid("the lock name is empty")


def _refuse_ttl(ttl_ms: int) -> Rejected | None:
    if TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX:
        return None
    return _invalid(f"ttl_ms must be between {TTL_MS_MIN} (0.1 seconds) and {TTL_MS_MAX} (366 days); got {ttl_ms}")


def _refuse_fenced_size(request: FencedRequest, limits: Limits) -> Rejected | None:
    """Validate a fenced write, including the write inside it."""
    refused = refuse_fenced(request) or _refuse_bytes(max(len(fence.name) for fence in request.fences), 0, limits)
    return refused or validate(getattr(request, request.WhichOneof("request") or ""), limits)


def _refuse_each(request: BatchRequest, limits: Limits) -> Rejected | None:
    """Validate each command of a batch. The first invalid one fails the whole batch."""
    requests = (getattr(each, each.WhichOneof("request") or "") for each in request.commands)
    return next(filter(None, (validate(each, limits) for each in requests)), None)


def refuse_shape(request: OfKeys) -> Rejected | None:
    """Reject a request that is invalid under any configuration. All replicas agree, so this also runs at apply."""
    if not request.key:
        return _invalid("key is empty")
    kind = type(request)
    if kind in _RANGED and _ends_before_its_start(cast(Ranged, request)):
        return _invalid("range_end must not sort before key")
    return _refuse_reading(cast(Reading, request)) if kind in _READS else None


def _refuse_reading(request: Reading) -> Rejected | None:
    if request.revision and request.at_unix_ms:
        return _invalid("revision and at_unix_ms are both set: set only one of them")
    if request.strength not in _STRENGTHS:
        return _invalid(f"strength {request.strength} is not a valid value")
    if type(request) is RangeRequest:
        if request.sort_order not in SortOrder.values():
            return _invalid(f"sort_order {request.sort_order} is not a valid value")
        if request.sort_target not in SortTarget.values():
            return _invalid(f"sort_target {request.sort_target} is not a valid value")
    return None


def _refuse_transaction_size(request: TxnRequest, limits: Limits) -> Rejected | None:
    if (count := operations(request)) > limits.txn_operations_max:
        return _too_large(
            f"{count} compares or operations in one list exceed txn_operations_max "
            f"({limits.txn_operations_max}): use a smaller transaction"
        )
    refused = next(filter(None, (_refuse_size(piece, limits) for piece in pieces(request))), None)
    return None if refused is None else _in_transaction(refused)


def _refuse_positions(request: TxnRequest) -> Rejected | None:
    """Reject positions in a transaction.

    This is not a shape rule, because logs may hold such entries, and applying them ignores the position.
    """
    if any(type(piece) is RangeRequest and piece.HasField("position") for piece in pieces(request)):
        return _invalid(
            "a range in a transaction cannot set position: set its shard's revision instead, or read outside the "
            "transaction"
        )
    return None


def _refuse_size(request: OfKeys, limits: Limits) -> Rejected | None:
    key, more, kind = len(request.key), 0, type(request)
    if kind in _RANGED and (end := cast(Ranged, request).range_end):
        key, more = max(key, len(end)), 1  # This lets a page start right after a key of maximum length.
    return _refuse_bytes(key, len(cast(PutRequest, request).value) if kind in _VALUED else 0, limits, more)


def _refuse_sizes(request: Many, limits: Limits) -> Rejected | None:
    values = request.values if type(request) is PutsRequest else ()
    return _refuse_bytes(max(map(len, request.keys)), max(map(len, values), default=0), limits)


def _refuse_bytes(key: int, value: int, limits: Limits, more: int = 0) -> Rejected | None:
    """Check the sizes of the longest key and the longest value. The key may exceed its limit by `more` bytes."""
    if key > limits.key_bytes_max + more:
        return _too_large(f"a key of {key} bytes exceeds key_bytes_max ({limits.key_bytes_max})")
    if value > limits.value_bytes_max:
        return _too_large(f"a value of {value} bytes exceeds value_bytes_max ({limits.value_bytes_max})")
    return None


def _ends_before_its_start(request: Ranged) -> bool:
    end = request.range_end
    return bool(end) and end != FROM_KEY_ON and end < request.key


def _in_transaction(refused: Rejected) -> Rejected:
    return refused._replace(message=f"in the transaction: {refused.message}")


def _invalid(message: str) -> Rejected:
    return Rejected(common_pb2.INVALID, message)


def _too_large(message: str) -> Rejected:
    return Rejected(common_pb2.TOO_LARGE, message)


_NO_LEASE = _invalid("lease must not be 0: pass a non-zero lease id")

_SHAPES: Mapping[type, Callable[[Any], Rejected | None]] = {
    GrantRequest: _refuse_grant,
    RenewRequest: _refuse_renew,
    RevokeRequest: lambda request: None if request.lease else _NO_LEASE,
    LeasesRequest: lambda request: None,
    AcquireRequest: _refuse_acquire,
    ReleaseRequest: _refuse_release,
    ProclaimRequest: _refuse_shown,
    TokenFloorRequest: _refuse_token_floor,
    WaitRequest: _refuse_nameless,
    LocksRequest: lambda request: None,
}
"""The shape check of each lease and lock request."""
