"""Unary puts and gets that arrive together, carried out as one command.

A command costs about the same whatever is in it. So callers without the SDK, each with a gRPC call of its own, share it
as the SDK's do.

1. A call waits for the end of its turn of the loop, and for the command that left last. Where `MANY` come together it
   also waits while more keep coming, until as many have come as were answered before: grpcio hands over one call at a
   time, however many wait inside it. That spares the processor at the cost of time, so only a `BUSY` node does it, for
   `GATHERED_FOR` times as long as a command takes. A single caller never waits, and nobody for longer than `HELD_S` or
   `HELD_SHARE` of its time.
2. Only calls whose deadlines differ by `HELD_SHARE` of their time at most share a command, which has the earliest. So
   no put is begun after its own.
3. A shared command waits neither for a leader nor for a claim. Then, and where it is refused, which may be meant for
   one call only, each is carried out by itself (`divides`). Any other error is true of each of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

import grpc

from ostraka.clock import Clock, Timer
from ostraka.v1.common_pb2 import KeyValue
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import GetRequest, GetResponse, PutRequest, PutResponse
from ostraka_server.api.grpc.errors import refuse
from ostraka_server.calls.call import Call, divides
from ostraka_server.gateway.gateway import Gateway

CALLS_MAX = 256
"""In one command."""
HELD_S = 0.05
HELD_SHARE = 0.05
MANY = 4
GATHERED_FOR = 8
BUSY = 1 / 3
"""Of a core."""
LOOK_S = 0.004
"""A batch that waits is looked at this often. Where no call came meanwhile, none is waited for."""
CALL_BYTES_MAX = 4096
"""A larger request costs by its bytes, and gets a command of its own."""

Request = TypeVar("Request", bound=PutRequest | GetRequest)
Response = TypeVar("Response")


@dataclass(slots=True)
class _Caller(Generic[Request]):
    """One gRPC call."""

    request: Request
    deadline: float
    answer: asyncio.Future[Any]
    withdraw: Callable[[], None] | None = None
    """Once it is in a command."""

    def resolve(self, response: object) -> None:
        """Answer it, unless the caller has gone."""
        if not self.answer.done():
            self.answer.set_result(response)


class _Batch(Generic[Request]):
    """Calls about one shard that have not left yet."""

    def __init__(self, began: float) -> None:
        self.began = began
        self.held_s = HELD_S
        """At most."""
        self.held: Timer | None = None
        """While it waits for the command under way, or for more calls."""
        self.seen = 0
        """How many calls it had when it was looked at last."""
        self.callers: list[_Caller[Request]] = []


class GatheredCalls(Generic[Request, Response]):
    """Those of one kind."""

    def __init__(
        self,
        gateway: Gateway,
        clock: Clock,
        cpu: Callable[[], float],
        together: Callable[[Sequence[Request]], Command],
        responses: Callable[[Sequence[Request], Reply], Sequence[Response]],
    ) -> None:
        """`together` makes a command of several requests, `responses` as many answers of its reply, or less: then the
        other requests are made again. `cpu`: the share of a core that the node uses."""
        self._cpu = cpu
        self._gateway = gateway
        self._clock = clock
        self._together = together
        self._responses = responses
        self._growing: dict[int, _Batch[Request]] = {}
        """By shard, what takes further calls."""
        self._latest: dict[int, Call] = {}
        """By shard, the command that left last, while it is under way."""
        self._shared_by = 0
        """Calls in the latest command."""
        self._expected = 0
        """Callers who were answered, and are likely to ask again."""
        self._takes_s = 0.0
        """A command, on average lately."""

    async def call(self, request: Request, timeout_ms: int, context: grpc.aio.ServicerContext[Any, Any]) -> Response:
        """Its response; an error ends the RPC instead."""
        loop = asyncio.get_running_loop()
        shard = self._gateway.shard_of(request.key)
        batch = self._growing.get(shard)
        if batch is None or len(batch.callers) == CALLS_MAX:
            if batch is not None:
                self._release(shard, batch)
            batch = self._growing[shard] = _Batch(self._clock.now())
            loop.call_soon(self._flush, shard, batch)
        seconds = (timeout_ms or self._gateway.default_timeout_ms) / 1000
        caller = _Caller(request, self._clock.now() + seconds, loop.create_future())
        batch.callers.append(caller)
        batch.held_s = min(batch.held_s, HELD_SHARE * seconds)
        self._count_arrival()
        try:
            response: Response | Reply = await caller.answer
        except asyncio.CancelledError:
            if caller.withdraw is not None:
                caller.withdraw()
            raise
        finally:
            caller.withdraw = None  # or it and its command would keep each other
        if isinstance(response, Reply):
            await refuse(context, response.error)
        return response

    def _count_arrival(self) -> None:
        if self._expected:
            self._expected -= 1
            if not self._expected:
                for shard, batch in self._growing.items():
                    if batch.held is not None:
                        asyncio.get_running_loop().call_soon(self._flush, shard, batch)

    def _flush(self, shard: int, batch: _Batch[Request]) -> None:
        """Send it, or look again later (rule 1)."""
        if self._growing.get(shard) is not batch:
            return  # it has left already
        now = self._clock.now()
        until = batch.began + min(batch.held_s, self._worth_waiting_s(shard, batch))
        if now >= until:
            return self._release(shard, batch)
        if batch.held is not None:
            batch.held.cancel()
        batch.seen = len(batch.callers)
        batch.held = self._clock.call_at(min(until, now + LOOK_S), partial(self._flush, shard, batch))

    def _worth_waiting_s(self, shard: int, batch: _Batch[Request]) -> float:
        if shard in self._latest:
            return HELD_S
        calls = len(batch.callers)
        keep_coming = self._expected and calls > batch.seen and max(calls, self._shared_by) >= MANY
        return GATHERED_FOR * self._takes_s if keep_coming and self._cpu() >= BUSY else 0.0

    def _release(self, shard: int, batch: _Batch[Request]) -> None:
        """No more calls for this one."""
        del self._growing[shard]
        self._shared_by, self._expected = len(batch.callers), 0
        if batch.held is not None:
            batch.held.cancel()
        left, now = batch.callers, self._clock.now()
        while left:  # rule 2
            earliest = min(each.deadline for each in left)
            until = earliest + HELD_SHARE * max(0.0, earliest - now)
            self._send(shard, [each for each in left if each.deadline <= until])
            left = [each for each in left if each.deadline > until]

    def _send(self, shard: int, callers: Sequence[_Caller[Request]]) -> None:
        """One command, for those of them who still wait."""
        callers, now = [each for each in callers if not each.answer.done()], self._clock.now()
        if not callers:
            return
        command = self._together([each.request for each in callers]).SerializeToString()
        if (refusal := self._gateway.refuse(len(callers), len(command))) is not None:
            for each in callers:
                each.resolve(refusal)
            return
        timeout_ms = max(1, round((min(each.deadline for each in callers) - now) * 1000))
        answer = partial(self._answer, shard, callers, now)
        call = self._gateway.submit(command, timeout_ms, answer, shared=len(callers) > 1)
        if call is not None and not call.is_done:
            self._latest[shard], withdraw = call, partial(self._withdraw, call, callers)
            for each in callers:
                each.withdraw = withdraw

    def _withdraw(self, call: Call, callers: Sequence[_Caller[Request]]) -> None:
        if all(each.answer.done() for each in callers):
            self._gateway.withdraw(call)

    def _answer(self, shard: int, callers: Sequence[_Caller[Request]], sent_at: float, reply: Reply) -> None:
        self._takes_s += (min(HELD_S, self._clock.now() - sent_at) - self._takes_s) / 4
        if shard in self._latest and self._latest[shard].is_done:
            del self._latest[shard]
        self._expected += len(callers)
        if (following := self._growing.get(shard)) is not None and following.held is not None:
            following.seen = 0
            self._flush(shard, following)
        if not reply.HasField("error"):
            responses = self._responses([each.request for each in callers], reply)
            for each, response in zip(callers, responses, strict=False):
                each.resolve(response)
            self._send(shard, callers[len(responses) :])
        elif len(callers) > 1 and divides(reply):
            for each in callers:
                self._send(shard, [each])
        else:
            for each in callers:
                each.resolve(reply)


def puts(gateway: Gateway, clock: Clock, cpu: Callable[[], float]) -> GatheredCalls[PutRequest, PutResponse]:
    """Of keys without options."""

    def together(requests: Sequence[PutRequest]) -> Command:
        command = Command()
        if len(requests) == 1:
            command.put.CopyFrom(requests[0])
        else:
            command.puts.keys.extend([each.key for each in requests])
            command.puts.values.extend([each.value for each in requests])
        return command

    def responses(requests: Sequence[PutRequest], reply: Reply) -> Sequence[PutResponse]:
        """Each put had a revision of its own, in their order."""
        if len(requests) == 1:
            return [reply.put]
        header, made = reply.put.header, []
        last = header.revision
        for revision in range(last - len(requests) + 1, last + 1):
            header.revision = revision
            made.append(PutResponse(header=header))
        return made

    return GatheredCalls(gateway, clock, cpu, together, responses)


def gets(gateway: Gateway, clock: Clock, cpu: Callable[[], float]) -> GatheredCalls[GetRequest, GetResponse]:
    """Of keys as they are now."""

    def together(requests: Sequence[GetRequest]) -> Command:
        command = Command()
        if len(requests) == 1:
            command.get.CopyFrom(requests[0])
        else:
            command.gets.keys.extend([each.key for each in requests])
        return command

    def responses(requests: Sequence[GetRequest], reply: Reply) -> Sequence[GetResponse]:
        if len(requests) == 1:
            return [reply.get]
        page = reply.range
        found: dict[bytes, KeyValue] = {kv.key: kv for kv in page.kvs}
        return [
            GetResponse(header=page.header, read_revision=page.read_revision, kv=found.get(request.key))
            for request in requests[: page.count]
        ]

    return GatheredCalls(gateway, clock, cpu, together, responses)
