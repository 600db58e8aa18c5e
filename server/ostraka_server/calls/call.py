"""A call: one request on its way to a group and its reply on its way back."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, cast

from ostraka.errors import Status
from ostraka.v1.common_pb2 import LINEARIZABLE
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.calls import refusals
from ostraka_server.machine import needs_scan, txn_validation
from ostraka_server.machine.txn_validation import first_key, is_read_only, needs_leases, written_keys

READS = frozenset(("get", "range"))

LEASING_READS = frozenset(("leases", "locks", "wait"))
"""Of leases and locks."""

MANY = {"puts": "put", "gets": "get"}
"""Requests that stand for many of another kind."""

OF_LOCKS = frozenset(("acquire", "release", "proclaim", "locks", "wait"))
OF_LEASES = OF_LOCKS | {"grant", "renew", "revoke", "leases", "leased_put", "fenced", "batch"}
"""Requests from feature level LEASES on."""

MAY_BE_SPREAD = frozenset(("txn", "delete", "fenced"))
"""Requests that may be about several shards, from feature level TRANSACTIONS on."""

BETWEEN_NODES = frozenset(("stage", "commit", "resolve", "outcome", "forget"))
"""What such are made of."""

TO_A_SHARD = frozenset(("compact", "register", "close"))
"""Requests that name a shard instead of keys, 0 for the only one there is."""

Part = tuple[str | None, Any]
"""A request with its kind."""


class Call:
    """Answered exactly once, whoever gets there first: the group, a deadline, a withdrawal.

    `command` is the client's own bytes, `parsed` the same decoded, `request` what is in that envelope; `taken_at` and
    `deadline` are on the node's clock, in seconds. From `waits_until` on the caller had better ask another node than
    wait for the leader here: that is the deadline unless it is set to less. `forwarded` is set where another node's
    gateway passed the call on: it is then never passed on again. `ended` is told of the answer just before the caller
    gets it.
    """

    # What is asked for again and again is an attribute, not a property: a node has tens of thousands of calls a second.
    __slots__ = (
        "_answer",
        "_ended",
        "command",
        "deadline",
        "forwarded",
        "is_answered",
        "is_any_replicas",
        "is_local_read",
        "is_read",
        "is_shared",
        "is_spread",
        "kind",
        "parsed",
        "parts",
        "request",
        "taken_at",
        "waits",
        "waits_until",
    )

    def __init__(
        self,
        command: bytes,
        parsed: Command,
        deadline: float,
        answer: Callable[[Reply], None],
        *,
        taken_at: float = 0.0,
        forwarded: bool = False,
        ended: Callable[[Call, Reply], None] | None = None,
    ) -> None:
        self.command = command
        self.parsed = parsed
        self.kind = kind = parsed.WhichOneof("request")
        self.request = request = cast(Any, getattr(parsed, kind) if kind else None)
        self.parts: Sequence[Part] = ((kind, request),) if kind != "batch" else list(map(_part, request.commands))
        """What is asked for: of a batch each of its commands."""
        self.is_read = (
            kind in READS or kind == "gets" or (kind == "txn" and is_read_only(parsed.txn)) or kind in LEASING_READS
        )
        """Whether it can be repeated without harm."""
        self.is_any_replicas = kind in READS or kind == "gets"
        """Whether any replica may answer it, from its own state once that has come to a read point."""
        self.is_local_read = kind in READS and request.strength != LINEARIZABLE
        """Whether a replica may answer it without one, where its state is recent enough."""
        self.waits = kind == "wait" or (kind == "locks" and bool(request.after_revision))
        """Whether it may be answered much later, when something has happened: it costs nothing until then."""
        self.taken_at = taken_at
        self.deadline = self.waits_until = deadline
        self.forwarded = forwarded
        self.is_shared = forwarded and kind == "puts" and not parsed.client
        """Whether it stands for several callers, who can each ask again: it is refused rather than kept waiting."""
        self.is_spread = False
        """Whether what it names is in several shards, as far as is known here."""
        self.is_answered = False
        """Whether the caller has its answer, or does not want one any more."""
        self._answer = answer
        self._ended = ended

    @property
    def is_lazy(self) -> bool:
        """Whether it is a write for which nobody waits: the end of a transaction that was answered already."""
        return self.kind == "resolve" and bool(self.request.staged)

    @property
    def needs_scan(self) -> bool:
        """Whether it is a read that may have to see much more than it answers."""
        return self.kind == "range" and needs_scan(self.request)

    @property
    def needs_leases(self) -> bool:
        """Whether it, or something in it, came with leases and locks."""
        return self.kind in OF_LEASES or (self.kind == "txn" and needs_leases(self.request))

    @property
    def deletes_ranges(self) -> bool:
        """Whether it may delete any number of keys."""
        return _deletes_ranges(*_unwrapped(self.kind, self.request))

    @property
    def written_keys(self) -> Sequence[bytes]:
        """The keys that it puts or deletes by name."""
        if self.kind == "puts":
            return cast(Sequence[bytes], self.request.keys)
        return [key for part in self.parts for key in _written_keys(*_unwrapped(*part))]

    @property
    def key(self) -> bytes:
        """The key, a range's first one, or the first of a transaction: what routes the call, unless it is one of those
        `TO_A_SHARD`."""
        if self.kind in MANY:
            return cast(bytes, self.request.keys[0])
        if self.kind in BETWEEN_NODES:
            return b""  # which is asked where there is but one shard
        kind, request = self.parts[0]
        if kind in OF_LOCKS:
            return cast(bytes, request.name)
        kind, request = _unwrapped(kind, request)
        key: bytes = first_key(request) if kind == "txn" else request.key
        return key

    @property
    def size(self) -> int:
        """For how many requests it stands."""
        return len(self.request.keys) if self.kind in MANY else len(self.parts)

    def expire(self, now: float) -> None:
        """Of a call that waits for the leader and has had no effect: answer it where it has waited long enough."""
        if self.deadline <= now:
            self.answer(refusals.deadline(surely_not_done=True))
        elif self.waits_until <= now:
            self.answer(refusals.no_read_point())

    def answer(self, reply: Reply) -> None:
        """Give the caller its answer; later ones are dropped."""
        if self.is_answered:
            return
        self.is_answered = True
        if self._ended is not None:
            self._ended(self, reply)
        self._answer(reply)


def divides(reply: Reply) -> bool:
    """Whether the callers of a shared command try again after this reply, each by itself."""
    return reply.error.detail.surely_not_done and reply.error.code != Status.RESOURCE_EXHAUSTED


def deletes_ranges(command: Command) -> bool:
    """Whether it may delete any number of keys."""
    return _deletes_ranges(*_unwrapped(*_part(command)))


def _deletes_ranges(kind: str | None, request: Any) -> bool:
    if kind in BETWEEN_NODES:
        return _ends_ranges(kind, request)
    return bool(request.range_end) if kind == "delete" else kind == "txn" and txn_validation.deletes_ranges(request)


def _part(command: Command) -> Part:
    kind = command.WhichOneof("request")
    return kind, getattr(command, kind) if kind else None


def _ends_ranges(kind: str | None, request: Any) -> bool:
    """Whether such a request may delete any number of keys."""
    if kind == "resolve":
        return any(each.many for each in request.staged)
    return kind in ("stage", "commit") and any(each.delete.range_end for each in request.part.operations)


def _unwrapped(kind: str | None, request: Any) -> Part:
    """A request out of what may be around it."""
    if kind == "fenced":
        kind, request = _part(request)
    return ("put", request.put) if kind == "leased_put" else (kind, request)


def _written_keys(kind: str | None, request: Any) -> Iterable[bytes]:
    if kind == "txn":
        return written_keys(request)
    return (request.key,) if kind == "put" or (kind == "delete" and not request.range_end) else ()
