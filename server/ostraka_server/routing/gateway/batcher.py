"""Batches the unary puts, gets and simple transactions of different callers.

A command costs about the same CPU time however many keys it has. The SDK batches its own requests, and this module does
the same for callers that send one request per RPC.

1. Each shard has one queue for each kind of request, and the queues are independent. An idle queue sends at the end of
   the event loop iteration. Otherwise it accumulates requests until a reply arrives or the batch is full.
2. A batch of several requests stays open until more than `QUIET_ITERATIONS` iterations in a row have added none. The
   event loop never sleeps meanwhile, and a single request is sent immediately.
3. No request stays in the queue for longer than `STALLED_S`, or `DEADLINE_SHARE` of its timeout.
4. Requests share a batch only if their deadlines differ by at most `DEADLINE_SHARE` of their remaining time.
5. A batch never waits for a leader or for a cross-shard transaction; it is rejected instead. After a rejection, which
   may concern only one of the requests, each request is sent separately, outside the queue. Any other error applies to
   all of them.
6. Each request is checked against its own caller before it joins a batch. The batch is then the node's own request,
   which it sends on behalf of those callers.
7. While calls wait for their turn (`pacing.py`), a connection with many requests gets batches of its own.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, NamedTuple

from ostraka._util.clock import Clock, Timer
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import GetRequest, GetResponse, PutRequest, PutResponse, TxnRequest, TxnResponse
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call, Caller, OnBehalfOf, current_caller
from ostraka_server.replica.calls.conditions import should_retry_separately
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.routing.gateway.unary import execute, timeout_ms
from ostraka_server.rules.commands.table import SPECS
from ostraka_server.rules.commands.txn_validation import keys_if_simple, uses_leases

BATCH_REQUESTS_MAX = 256
"""A batch is sent as soon as it has this many requests."""

WRITE_BYTES_MAX = 4096
"""A larger put or transaction is not batched, because its cost depends mostly on its size."""

OWN_BATCH_REQUESTS_MIN = 8
"""The number of requests in one batch from which their connection gets a batch of its own on a busy node."""

QUIET_ITERATIONS = 8
"""The number of iterations without a new request for which a batch stays open. One more such iteration sends it.

Concurrent requests reach their handlers several iterations apart.
"""

STALLED_S = 0.05
"""The longest time for which a request waits for the reply to the previous batch, which may be stuck."""

DEADLINE_SHARE = 0.05
"""The share of its timeout that a request may lose by waiting for its batch, or by taking that batch's deadline."""

_SHARED_BATCH = ""
"""Takes the place of the peer for the batch that the connections with few requests share."""


class UnaryBatcher:
    """Executes unary puts, gets and transactions, in batches where their options allow it."""

    def __init__(self, gateway: Gateway, clock: Clock) -> None:
        self._gateway = gateway
        self._clock = clock
        self._queues: dict[tuple[str, int], _UnaryQueue] = {}
        """The queues by the name of their kind of request and their shard."""

    async def put(self, request: PutRequest, timeout_s: float | None) -> PutResponse | Reply:
        """Return the response to a put, or a Reply with its error. A timeout of None means the default."""
        batch_key: bytes | None
        # A batch returns no previous rows, and an empty key is invalid.
        if request.prev_kv or not request.key or len(request.key) + len(request.value) > WRITE_BYTES_MAX:
            batch_key = None
        else:
            batch_key = request.key
        result: PutResponse | Reply = await self._execute(_PUTS, request, timeout_s, batch_key)
        return result

    async def get(self, request: GetRequest, timeout_s: float | None) -> GetResponse | Reply:
        """Return the response to a get, or a Reply with its error. A timeout of None means the default."""
        batch_key = request.key if request == GetRequest(key=request.key) else None  # A batch of gets has no options.
        result: GetResponse | Reply = await self._execute(_GETS, request, timeout_s, batch_key)
        return result

    async def txn(self, request: TxnRequest, timeout_s: float | None) -> TxnResponse | Reply:
        """Return the response to a transaction that writes in one shard, or a Reply with its error.

        A transaction that uses a lease is sent separately, because the shard has to know its caller.
        """
        batch_key: bytes | None = None
        if request.ByteSize() <= WRITE_BYTES_MAX:
            keys = keys_if_simple(request)
            if keys and not uses_leases(request):
                batch_key = keys[0]
        result: TxnResponse | Reply = await self._execute(_TXNS, request, timeout_s, batch_key)
        return result

    async def _execute(self, kind: _RequestKind, request: Any, timeout_s: float | None, batch_key: bytes | None) -> Any:
        """Execute a request in a batch for the shard of `batch_key`, or separately if `batch_key` is None."""
        gateway = self._gateway
        clock = self._clock
        if timeout_s is None:
            timeout_s = gateway.default_timeout_ms / 1000
        deadline = clock.now() + timeout_s
        caller = current_caller()
        if batch_key is None:
            return await self._send_alone(kind, request, deadline, caller)

        # The request is checked before it joins a batch, so that one caller's denial never affects another.
        denial = caller.admit_request(SPECS[kind.name], request)
        if denial is not None:
            # A node that accepts no calls says so first, as in `Gateway.submit`.
            rejection = gateway.rejection or denial
            gateway.tally.count(kind.name, rejection)
            gateway.observer.reject(caller, Command(**{kind.name: request}).SerializeToString(), rejection)
            return rejection

        queue_key = kind.name, gateway.shard_of(batch_key)
        if queue_key not in self._queues:
            self._queues[queue_key] = _UnaryQueue(kind, gateway, clock)
        result = await self._queues[queue_key].submit(request, deadline, caller)

        if result is None:  # The batch has not executed this request.
            if clock.now() >= deadline:
                reply = errors.deadline(surely_not_done=True)
                gateway.tally.count(kind.name, reply)
                return reply
            # `OnBehalfOf` keeps the request from counting toward its caller's limits a second time.
            result = await self._send_alone(kind, request, deadline, OnBehalfOf((caller,)))
        caller.count_response(result)
        return result

    async def _send_alone(self, kind: _RequestKind, request: Any, deadline: float, caller: Caller) -> Any:
        reply = await execute(self._gateway, Command(**{kind.name: request}), deadline - self._clock.now(), caller)
        return reply if reply.HasField("error") else getattr(reply, kind.name)


class _RequestKind(NamedTuple):
    """How one kind of request is batched."""

    name: str
    combine: Callable[[Sequence[Any]], Command]
    separate: Callable[[Sequence[Any], Reply], Sequence[Any]]
    """Returns the responses in the order of the requests. A request with None or no response is sent separately."""


@dataclass(slots=True)
class _BatchMember:
    """A request in a batch, and the future for which its caller waits."""

    request: Any
    deadline: float
    caller: Caller
    result: asyncio.Future[Any]
    """The response, a Reply with an error, or None if the request has to be sent separately."""
    on_cancel: Callable[[], None] | None = None
    """Called if the caller is cancelled. It is set once the request has been sent."""


class _UnaryQueue:
    """The requests of one kind for one shard that have not been sent yet.

    `_flush` sends them on the first of three events:

    - The batch is full.
    - `_flush_when_quiet` finds that no more requests arrive. It is started by the first request of an idle queue, and
      by the reply to an earlier batch.
    - `_timer` fires, because a request has waited as long as it may.
    """

    def __init__(self, kind: _RequestKind, gateway: Gateway, clock: Clock) -> None:
        self._kind = kind
        self._gateway = gateway
        self._clock = clock
        self._waiting: list[_BatchMember] = []
        """The next batch. `_flush` replaces this list, so its identity shows whether a batch has been sent."""
        self._last_sent: Call | None = None
        """The batch that was sent last. The queue is idle once it has its reply."""
        self._timer: Timer | None = None
        self._send_by = inf
        """The time at which `_timer` sends the waiting requests, or infinity if there is no timer."""

    async def submit(self, request: Any, deadline: float, caller: Caller) -> Any:
        """Add a request to the next batch, and return its `_BatchMember.result`."""
        loop = asyncio.get_running_loop()
        now = self._clock.now()
        member = _BatchMember(request, deadline, caller, loop.create_future())
        self._waiting.append(member)

        if len(self._waiting) == BATCH_REQUESTS_MAX:
            self._flush()
        elif len(self._waiting) == 1 and (self._last_sent is None or self._last_sent.is_done):
            loop.call_soon(self._flush_when_quiet, self._waiting, 1)  # `previous_size` is 1: only this request.
        else:
            # The reply to the previous batch usually sends this one, but that batch may be stuck.
            send_by = now + min(STALLED_S, DEADLINE_SHARE * (deadline - now))
            if send_by < self._send_by:
                self._set_timer(send_by)

        try:
            return await member.result
        except asyncio.CancelledError:
            if member.on_cancel is not None:
                member.on_cancel()
            raise
        finally:
            member.on_cancel = None  # This breaks the reference cycle between the member and its batch.

    def _set_timer(self, send_by: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._send_by = send_by
        self._timer = self._clock.call_at(send_by, self._flush)

    def _clear_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._send_by = inf
        self._timer = None

    def _flush_when_quiet(self, batch: list[_BatchMember], previous_size: int, quiet_iterations: int = 0) -> None:
        """Send a batch as soon as the gRPC server has no more requests ready. This checks once in each iteration."""
        if batch is not self._waiting:  # It has been sent already.
            return
        quiet_iterations = 0 if len(batch) > previous_size else quiet_iterations + 1
        if len(batch) == 1 or quiet_iterations > QUIET_ITERATIONS:
            self._flush()
        else:
            asyncio.get_running_loop().call_soon(self._flush_when_quiet, batch, len(batch), quiet_iterations)

    def _flush(self) -> None:
        """Send the waiting requests, in one batch for each group of similar deadlines."""
        self._clear_timer()
        unsent = [member for member in self._waiting if not member.result.done()]
        self._waiting = []
        while unsent:
            # A batch has the earliest deadline of its requests, so that no write starts after its own deadline.
            earliest = min(member.deadline for member in unsent)
            latest = earliest + DEADLINE_SHARE * max(0.0, earliest - self._clock.now())
            similar = [member for member in unsent if member.deadline <= latest]
            # On a busy node, a shared batch would make other connections wait behind the backlog of a greedy one.
            batches = _by_connection(similar) if self._gateway.waiting else [similar]
            for members in batches:
                self._send(members, earliest)
            unsent = [member for member in unsent if member.deadline > latest]

    def _send(self, members: Sequence[_BatchMember], deadline: float) -> None:
        command = self._kind.combine([member.request for member in members]).SerializeToString()
        callers = OnBehalfOf([member.caller for member in members])
        rejection = self._gateway.precheck(len(members), len(command), caller=callers)
        if rejection is not None:
            self._gateway.observer.reject(callers, command, rejection)
            _complete(members, [rejection] * len(members))
            return

        timeout = timeout_ms(deadline - self._clock.now())
        call = self._gateway.submit(command, timeout, partial(self._on_reply, members), shared=True, caller=callers)
        if call is not None and not call.is_done:
            self._last_sent = call
            on_cancel = partial(self._withdraw_if_unwanted, call, members)
            for member in members:
                member.on_cancel = on_cancel

    def _withdraw_if_unwanted(self, call: Call, members: Sequence[_BatchMember]) -> None:
        if all(member.result.done() for member in members):
            self._gateway.cancel(call)

    def _on_reply(self, members: Sequence[_BatchMember], reply: Reply) -> None:
        if not reply.HasField("error"):
            results = self._kind.separate([member.request for member in members], reply)
        elif should_retry_separately(reply):
            # The rejection may concern only one request, so each caller sends its own again.
            results = [None] * len(members)
        else:
            results = [reply] * len(members)
        _complete(members, results)

        if self._waiting:
            self._flush_when_quiet(self._waiting, previous_size=len(self._waiting))


def _by_connection(members: Sequence[_BatchMember]) -> list[list[_BatchMember]]:
    """Divide a batch into one for each connection with many requests, and one for all others."""
    requests = Counter(member.caller.peer for member in members)
    batches = defaultdict[str, list[_BatchMember]](list)
    for member in members:
        peer = member.caller.peer
        has_own_batch = requests[peer] >= OWN_BATCH_REQUESTS_MIN
        batches[peer if has_own_batch else _SHARED_BATCH].append(member)
    return list(batches.values())


def _complete(members: Sequence[_BatchMember], results: Sequence[Any]) -> None:
    """Give each caller its result. Those beyond the last result get None, and send their requests separately."""
    for index, member in enumerate(members):
        if not member.result.done():
            member.result.set_result(results[index] if index < len(results) else None)


def _combine_puts(requests: Sequence[PutRequest]) -> Command:
    command = Command()
    command.puts.keys.extend([request.key for request in requests])
    command.puts.values.extend([request.value for request in requests])
    return command


def _separate_puts(requests: Sequence[PutRequest], reply: Reply) -> Sequence[PutResponse]:
    """Return a response for each put of a batch. Their revisions are consecutive, and the reply has the last one."""
    header = reply.put.header
    responses = []
    last = header.revision
    for revision in range(last - len(requests) + 1, last + 1):
        header.revision = revision
        responses.append(PutResponse(header=header))
    return responses


def _combine_gets(requests: Sequence[GetRequest]) -> Command:
    command = Command()
    command.gets.keys.extend([request.key for request in requests])
    return command


def _separate_gets(requests: Sequence[GetRequest], reply: Reply) -> Sequence[GetResponse]:
    """Return the responses to the first `count` gets of a batch. The others did not fit into the reply."""
    page = reply.range
    found = {kv.key: kv for kv in page.kvs}
    return [
        GetResponse(header=page.header, read_revision=page.read_revision, kv=found.get(request.key))
        for request in requests[: page.count]
    ]


def _combine_txns(requests: Sequence[TxnRequest]) -> Command:
    command = Command()
    command.txns.txns.extend(requests)
    return command


def _separate_txns(requests: Sequence[TxnRequest], reply: Reply) -> Sequence[TxnResponse | None]:
    """Return the response to each transaction of a batch with a complete header, or None if it was skipped."""
    header = reply.txns.header
    responses = list[TxnResponse | None]()
    for response in reply.txns.responses:
        header.revision = response.header.revision
        response.header.CopyFrom(header)
        responses.append(response)
    for index in reply.txns.skipped:
        responses[index] = None
    return responses


_TXNS = _RequestKind("txn", _combine_txns, _separate_txns)
_PUTS = _RequestKind("put", _combine_puts, _separate_puts)
_GETS = _RequestKind("get", _combine_gets, _separate_gets)
