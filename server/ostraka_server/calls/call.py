"""A request on its way to a group, together with the callback that receives its reply."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol, cast

from ostraka.v1.common_pb2 import LINEARIZABLE
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.calls import errors
from ostraka_server.calls.conditions import should_retry_separately
from ostraka_server.commands.bounds import Bounds
from ostraka_server.commands.table import BATCH, FENCED, MISSING, PUTS, TXN, Request, request_in
from ostraka_server.commands.txn_validation import first_key, needs_leases
from ostraka_server.machine import needs_scan

READS = frozenset(("get", "range"))

LEASING_READS = frozenset(("leases", "locks", "wait"))
"""The kinds of request that read leases or locks."""

MANY = {"puts": "put", "gets": "get"}
"""Maps each batched kind of request to the kind that it batches."""

OF_LOCKS = frozenset(("acquire", "release", "proclaim", "locks", "wait", "token_floor"))
OF_LEASES = OF_LOCKS | {"grant", "renew", "revoke", "leases", "leased_put", "fenced", "batch"}
"""The kinds of request that need feature level LEASES."""

MAY_BE_SPREAD = frozenset(("txn", "delete", "fenced"))
"""The kinds of request that may span shards, from feature level TRANSACTIONS on."""

BETWEEN_NODES = frozenset(("stage", "commit", "resolve", "outcome", "forget"))
"""The internal requests of the two-phase commit protocol."""

TO_A_SHARD = frozenset(("compact", "register", "close"))
"""The kinds of request that name a shard instead of keys. Shard 0 means the only shard."""

Part = tuple[str | None, Any]
"""A request with its kind."""


class Queue(Protocol):
    """Holds a call while it waits (`deadlines.py`)."""

    def drop(self, call: Call) -> None:
        """Remove the call from the queue."""


class Call:
    """One request inside a node. It gets exactly one reply: the result, a timeout or a cancellation.

    `command` holds the client's original bytes, `parsed` the decoded command, and `request` the request inside it.
    `received_at` and `deadline` are in seconds on the node's clock. After `waits_until` (by default the deadline),
    the caller should try another node instead of waiting for the leader here. `forwarded` is set if another node's
    gateway forwarded the call, which is then never forwarded again. `ended` is called with the reply just before the
    caller receives it.
    """

    # Frequently read values are attributes instead of properties, because a node handles tens of thousands of calls per
    # second.
    __slots__ = (
        "_answer",
        "_ended",
        "can_redirect",
        "command",
        "deadline",
        "forwarded",
        "is_cross_shard",
        "is_done",
        "is_local_read",
        "is_long_poll",
        "is_read",
        "is_relayed",
        "is_shared",
        "kind",
        "parsed",
        "queue",
        "received_at",
        "request",
        "size",
        "spec",
        "waits_until",
    )

    def __init__(
        self,
        command: bytes,
        parsed: Command,
        deadline: float,
        answer: Callable[[Reply], None],
        *,
        received_at: float = 0.0,
        forwarded: bool = False,
        ended: Callable[[Call, Reply], None] | None = None,
    ) -> None:
        self.command = command
        self.parsed = parsed
        self.spec, self.request = spec, request = request_in(parsed)
        """The command's entry in the table, and the request inside it. `parsed` gives typed access to the request."""
        self.kind = None if spec is MISSING else spec.name
        self.size = 1 if spec.size is None else spec.size(request)
        """The number of operations that the call carries."""
        self.is_read = spec.read_only(request)
        """Whether the request changes nothing, and is therefore safe to repeat."""
        self.is_local_read = spec.has_read_options and request.strength != LINEARIZABLE
        """Whether a replica may serve the request without a read index, if its state is recent enough."""
        self.is_long_poll = spec.long_poll(request)
        """Whether the request waits for an event, and uses no CPU until then."""
        self.received_at = received_at
        self.deadline = self.waits_until = deadline
        self.forwarded = forwarded
        self.is_shared = forwarded and spec is PUTS and not parsed.client
        """Whether the call batches the puts of several callers.

        Each of them can retry separately, so the call is rejected instead of being kept waiting.
        """
        self.can_redirect = False
        """Whether the caller can try another node."""
        self.is_relayed = False
        """Whether a node that cannot reach the leader sent the call here, so that it may be forwarded once more."""
        self.is_cross_shard = False
        """Whether the request spans shards, according to this node's layout."""
        self.is_done = False
        """Whether the caller has received its reply or has cancelled the call."""
        self.queue: Queue | None = None
        """The deadline queue in which the call currently waits."""
        self._answer = answer
        self._ended = ended

    @property
    def is_lazy(self) -> bool:
        """Whether no client waits for this write, because it resolves a transaction that already has its response."""
        return self.kind == "resolve" and bool(self.request.staged)

    @property
    def needs_scan(self) -> bool:
        """Whether this is a read that may have to scan many more rows than it returns."""
        return self.kind == "range" and needs_scan(self.request)

    @property
    def needs_leases(self) -> bool:
        """Whether the request, or an operation inside it, uses leases or locks."""
        return self.kind in OF_LEASES or (self.kind == "txn" and needs_leases(self.request))

    @property
    def deletes_ranges(self) -> bool:
        return self.spec.deletes_ranges(self.request)

    @property
    def written_keys(self) -> Sequence[bytes]:
        return self.spec.written_keys(self.request)

    @property
    def is_any_replicas(self) -> bool:
        return self.spec.any_replica

    @property
    def parts(self) -> Sequence[Part]:
        return [(None if spec is MISSING else spec.name, request) for spec, request in self.requests]

    @property
    def key(self) -> bytes:
        """The key by which the call is routed: its only key, or the first key of a range or transaction.

        Requests in `TO_A_SHARD` have no such key.
        """
        if self.kind in MANY:
            return cast(bytes, self.request.keys[0])
        if self.kind in BETWEEN_NODES:
            return b""  # These are routed by key only if there is a single shard.
        kind, request = self.parts[0]
        if kind in OF_LOCKS:
            return cast(bytes, request.name)
        kind, request = _unwrapped(kind, request)
        key: bytes = first_key(request) if kind == "txn" else request.key
        return key

    @property
    def bounds(self) -> Bounds | None:
        """The key range by which the call is routed, or None if it names no key and no lock. It is not cached."""
        bounds, command = self.spec.bounds(self.request), self.parsed
        is_fenced_txn = self.spec is FENCED and command.fenced.HasField("txn")
        if is_fenced_txn and bounds and command.client and TXN.bounds(command.fenced.txn) is None:
            return Bounds(b"\0", bounds.end)  # SDKs keep the session of a transaction without keys in the first shard.
        return bounds

    @property
    def requests(self) -> Sequence[Request]:
        """The requests that get a reply of their own: the members of a batch, or else the call's only request."""
        if self.spec is BATCH:
            return [request_in(command) for command in self.parsed.batch.commands]
        return ((self.spec, self.request),)

    def expire(self, now: float) -> None:
        """Fail the call if it has waited too long for the leader. The call must not have had any effect yet."""
        if self.deadline <= now:
            self.respond(errors.deadline(surely_not_done=True))
        elif self.waits_until <= now:
            self.respond(errors.no_read_index())

    def respond(self, reply: Reply) -> None:
        """Deliver the reply to the caller. Any later reply is ignored."""
        if self.is_done:
            return
        self.is_done = True
        if self.queue is not None:
            self.queue.drop(self)
        if self._ended is not None:
            self._ended(self, reply)
        self._answer(reply)

    answer = respond


divides = should_retry_separately


def deletes_ranges(command: Command) -> bool:
    """Return whether the command may delete an unbounded number of keys."""
    spec, request = request_in(command)
    return spec.deletes_ranges(request)


def _part(command: Command) -> Part:
    kind = command.WhichOneof("request")
    return kind, getattr(command, kind) if kind else None


def _unwrapped(kind: str | None, request: Any) -> Part:
    """Return the write inside a fenced request or a leased put, or else the request itself."""
    if kind == "fenced":
        kind, request = _part(request)
    return ("put", request.put) if kind == "leased_put" else (kind, request)
