"""An open-loop load that can offer many times a cluster's capacity, through raw Exchange streams.

The frames are built in advance and sent repeatedly, so a call costs the sender almost nothing. Each frame has one
command with many puts, like those of the SDK. A frame is due at a fixed time, regardless of earlier responses. If the
stream is still waiting for the node to accept the previous frame, the calls count as held back by the node's flow
control. Latency is measured from the time at which a frame was due.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from time import perf_counter

import grpc

from bench.histogram import Histogram
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import ExchangeRequest, ExchangeResponse

EXCHANGE = "/ostraka.v1.Exchange/Exchange"
TIMEOUT_MS = 5000
RESPONSES_SECONDS_MAX = 2 * TIMEOUT_MS / 1000
FRAMES = 64
"""The number of frames built for each stream.

A frame is reused only after its response has arrived, and the stream is held back until then.
"""

SATURATING_FRAMES = 2
"""The number of frames in flight on each stream of `saturate`. They fill a node's pipeline, but not its queues."""

OPTIONS = (("grpc.use_local_subchannel_pool", 1), ("grpc.max_send_message_length", -1))


@dataclass(frozen=True, slots=True)
class Offer:
    """A load of puts at a fixed rate, sent in frames over several streams. Each frame fits into one command."""

    calls_per_s: float
    value_bytes: int
    frame_calls: int
    streams: int = 4

    @property
    def frame_interval_s(self) -> float:
        """The time between two frames of one stream."""
        return self.frame_calls * self.streams / self.calls_per_s


@dataclass(slots=True)
class Outcome:
    """The results of an offered load."""

    seconds: float = 0.0
    offered: int = 0
    held_back: int = 0
    refused: int = 0
    failed: Counter[str] = field(default_factory=Counter)
    """The number of calls that failed for another reason than overload, by error message."""
    done: Histogram = field(default_factory=Histogram)
    stall_s: float = 0.0
    """The longest time by which the sender itself was late for lack of CPU. Shorter latencies are meaningless."""

    @property
    def done_per_s(self) -> float:
        return self.done.count / self.seconds

    def milliseconds(self, share: float) -> float:
        """Return the latency at the given quantile of the completed calls."""
        return 1000 * self.done.at(share)


async def flood(endpoint: str, offer: Offer, seconds: float) -> Outcome:
    """Offer a load to a node for `seconds`, and then wait for the remaining responses."""
    outcome = Outcome(seconds)
    async with grpc.aio.insecure_channel(endpoint, options=OPTIONS) as channel:
        streams = [_Stream(channel, offer, number, outcome) for number in range(offer.streams)]
        await channel.channel_ready()
        begin = perf_counter()
        await asyncio.gather(*(stream.run(begin, seconds) for stream in streams))
    return outcome


async def saturate(endpoint: str, offer: Offer, seconds: float) -> Outcome:
    """Keep a node busy for `seconds` without overloading it, by sending a new frame for each response.

    The offer's rate is ignored. The outcome's duration includes the wait for the last responses.
    """
    outcome = Outcome()
    async with grpc.aio.insecure_channel(endpoint, options=OPTIONS) as channel:
        streams = [_Stream(channel, offer, number, outcome) for number in range(offer.streams)]
        await channel.channel_ready()
        begin = perf_counter()
        await asyncio.gather(*(stream.saturate(begin + seconds) for stream in streams))
        outcome.seconds = perf_counter() - begin
    return outcome


async def burst(endpoint: str, offer: Offer, commands: int) -> Outcome:
    """Send `commands` commands of the offer's size in a single frame, and wait for their responses.

    A node admits or rejects all commands of a frame before it responds to any. A frame with more calls than the
    node's limit therefore overloads it, however fast the machine is.
    """
    outcome = Outcome()
    async with grpc.aio.insecure_channel(endpoint, options=OPTIONS) as channel:
        await _Stream(channel, offer, 0, outcome).burst(commands)
    return outcome


class _Stream:
    def __init__(self, channel: grpc.aio.Channel, offer: Offer, number: int, outcome: Outcome) -> None:
        method: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(EXCHANGE)
        self._call = method()
        self._offer = offer
        self._number = number
        self._outcome = outcome
        self._frames = [self._frame(number) for number in range(FRAMES)]
        self._due: dict[int, float] = {}
        self._pending: set[int] = set()
        self._responded = asyncio.Event()

    def _frame(self, frame: int) -> bytes:
        calls, value = self._offer.frame_calls, bytes(self._offer.value_bytes)
        request = ExchangeRequest()
        call = request.calls.add(id=frame, timeout_ms=TIMEOUT_MS)
        call.command.puts.keys.extend(f"flood {self._number}/{number}".encode() for number in range(calls))
        call.command.puts.values.extend([value] * calls)
        return request.SerializeToString()

    async def run(self, begin: float, seconds: float) -> None:
        async with self._reading():
            await self._send_on_schedule(begin, seconds)
            await self._await_responses()

    async def saturate(self, end: float) -> None:
        async with self._reading():
            while perf_counter() < end:
                frame = min(set(range(SATURATING_FRAMES)) - self._pending)
                self._outcome.offered += self._offer.frame_calls
                await self._send(frame, due=perf_counter())
                await self._await_responses(pending_max=SATURATING_FRAMES - 1)
            await self._await_responses()

    async def burst(self, commands: int) -> None:
        assert commands <= FRAMES
        self._outcome.offered += commands * self._offer.frame_calls
        self._due = dict.fromkeys(range(commands), perf_counter())
        self._pending.update(self._due)
        async with self._reading():
            await self._call.write(b"".join(self._frames[:commands]))  # Concatenated protobuf messages are merged.
            await self._await_responses()

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[None]:
        """Read responses during the block, and then end the call, because grpcio cannot shut down while it is open."""
        reading = asyncio.create_task(self._read())
        try:
            yield
        finally:
            reading.cancel()
            self._call.cancel()
            await asyncio.wait([reading])

    async def _send_on_schedule(self, begin: float, seconds: float) -> None:
        frames, sent = int(seconds / self._offer.frame_interval_s), 0
        offset = self._offer.frame_interval_s * self._number / self._offer.streams
        for number in range(frames):
            due = begin + offset + number * self._offer.frame_interval_s
            self._outcome.offered += self._offer.frame_calls
            if (wait := due - perf_counter()) > 0:
                await asyncio.sleep(wait)
                self._outcome.stall_s = max(self._outcome.stall_s, perf_counter() - due)
            if -wait > self._offer.frame_interval_s or sent % FRAMES in self._pending:
                self._outcome.held_back += self._offer.frame_calls
                continue
            await self._send(sent % FRAMES, due)
            sent += 1

    async def _send(self, frame: int, due: float) -> None:
        self._due[frame] = due
        self._pending.add(frame)
        await self._call.write(self._frames[frame])

    async def _await_responses(self, pending_max: int = 0) -> None:
        async with asyncio.timeout(RESPONSES_SECONDS_MAX):
            while len(self._pending) > pending_max:
                self._responded.clear()
                await self._responded.wait()

    async def _read(self) -> None:
        while True:
            data = await self._call.read()
            assert isinstance(data, bytes), "the node ended the stream"
            replies = ExchangeResponse.FromString(data).replies
            now = perf_counter()
            for reply in replies:
                self._pending.remove(reply.id)
                if reply.HasField("put"):
                    self._outcome.done.record(now - self._due[reply.id], self._offer.frame_calls)
                elif reply.error.detail.reason == Reason.OVERLOADED:
                    self._outcome.refused += self._offer.frame_calls
                else:
                    self._outcome.failed[reply.error.message] += self._offer.frame_calls
            self._responded.set()
