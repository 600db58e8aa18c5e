"""Both ends of a real connection, joined by a link whose unlimited buffers they cannot see."""

import asyncio
from math import ceil
from unittest.mock import Mock

import pytest

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.routing.peers import connection
from ostraka_server.routing.peers.connection import Incoming, Outgoing
from ostraka_server.routing.peers.connections import Peers
from ostraka_server.routing.peers.send_window import PROBE_INTERVAL_S, RATE_KEPT_S, WINDOW_BYTES_MIN, SendWindow
from ostraka_server.wire.replica_pb2 import Frame, Hello
from tests.rigs.clocks import virtual_time
from tests.server.replica.shard.calls import RecordedCall, get, put

RATE = 1_000_000
VALUE = bytes(RATE // 2)


class Pipe(asyncio.Transport):
    """One direction of the link."""

    def __init__(self, clock, receiver, delay_s):
        super().__init__()
        self.clock = clock
        self.receiver = receiver
        self.delay_s = delay_s
        self.iteration_s = 1e-9
        """The receiver reads only at multiples of this time."""
        self.free_at = self.longest_queue_s = 0.0
        self.arrived_bytes = 0
        self.in_flight = []
        self.is_aborted = False

    def write(self, data):
        now = self.clock.now()
        self.free_at = max(self.free_at, now) + len(data) / RATE
        self.longest_queue_s = max(self.longest_queue_s, self.free_at - now)
        self.in_flight.append((ceil((self.free_at + self.delay_s) / self.iteration_s) * self.iteration_s, data))
        self.clock.call_at(self.in_flight[-1][0], self._deliver)

    def _deliver(self):
        while self.in_flight and self.in_flight[0][0] <= self.clock.now():
            _, data = self.in_flight.pop(0)
            self.arrived_bytes += len(data)
            self.receiver.data_received(data)

    def get_write_buffer_size(self):
        return 0

    def is_closing(self):
        return self.is_aborted

    def abort(self):
        self.is_aborted = True


def serve(request, on_reply):
    is_read = Command.FromString(request.command).HasField("get")
    on_reply(Reply(get={"kv": {"value": VALUE}}) if is_read else Reply(put={}))


class Link:
    def __init__(self, clock, round_trip_s):
        handler = Mock(node="n2", sequence=lambda node: 1, on_messages=lambda *_: None)
        handler.hello.return_value = Hello(cluster_name="c")
        handler.on_hello.return_value.name = "n2"
        peers = Peers(handler, serve, {}, clock)
        self.clock = clock
        self.outgoing = Outgoing(peers, "n2", Mock())
        self.incoming = Incoming(peers)
        self.there = Pipe(clock, self.incoming, round_trip_s / 2)
        self.back = Pipe(clock, self.outgoing, round_trip_s / 2)
        self.outgoing.connection_made(self.there)
        self.incoming.connection_made(self.back)
        self.outgoing.say_hello()

    def send(self):
        self.outgoing.queue.send(1, Frame(messages=[VALUE]), len(VALUE))

    def request(self, command):
        reply = asyncio.get_running_loop().create_future()
        self.outgoing.rpc.send(RecordedCall(command), reply.set_result, relay=False)
        return reply

    async def saturate(self, seconds, *, reads=False):
        """Keep data waiting, and return the utilization of each direction."""
        self.there.arrived_bytes = self.back.arrived_bytes = 0
        for _ in range(round(4 * seconds)):
            while self.outgoing.queue.queued_bytes < RATE:
                self.send()
            if reads and self.incoming.unsent_bytes < 2 * RATE:
                self.request(get())
            await self.clock.sleep(0.25)
        return [pipe.arrived_bytes / seconds / RATE for pipe in (self.there, self.back)]


async def connected(clock, *arguments):
    link = Link(clock, *arguments)
    await clock.sleep(1)
    return link


@pytest.mark.scaled
@pytest.mark.parametrize("round_trip_s", [0.12, 0.002])
@virtual_time
async def test_a_saturated_link_stays_busy_and_its_queue_stays_short(clock, round_trip_s):
    link = await connected(clock, round_trip_s)
    utilization, _ = await link.saturate(4 * PROBE_INTERVAL_S)
    assert utilization > 0.97
    assert link.there.longest_queue_s < 1.5 * (2 * round_trip_s + 0.1)
    assert link.outgoing.queue.backlog_bytes > link.outgoing.queue.queued_bytes


@pytest.mark.scaled
@pytest.mark.parametrize("round_trip_s", [0.02, 0.12])
@virtual_time
async def test_responses_get_their_share_and_the_two_queues_do_not_escalate(clock, round_trip_s):
    link = await connected(clock, round_trip_s)
    await link.saturate(3)
    assert min(await link.saturate(5 * PROBE_INTERVAL_S, reads=True)) > 0.8
    assert max(link.there.longest_queue_s, link.back.longest_queue_s) < 2 * (2 * round_trip_s + 0.1)


@virtual_time
async def test_the_response_to_a_write_overtakes_seconds_of_rows(clock):
    link = await connected(clock, 0.02)
    reads = [link.request(get()) for _ in range(6)]
    await link.request(put())
    assert not any(read.done() for read in reads)
    assert [reply.get.kv.value for reply in await asyncio.gather(*reads)] == [VALUE] * 6


@virtual_time
async def test_requests_continue_as_the_window_advances(clock):
    link = await connected(clock, 0.02)
    began = clock.now()
    await asyncio.gather(*[link.request(put(value=VALUE)) for _ in range(6)])
    assert clock.now() - began < 3.2


@virtual_time
async def test_a_route_that_becomes_longer_under_load_is_filled_again(clock):
    link = await connected(clock, 0.002)
    link.there.delay_s = link.back.delay_s = 0.1
    assert (await link.saturate(5))[0] < 0.5
    await link.saturate(2 * PROBE_INTERVAL_S)
    assert (await link.saturate(5))[0] > 0.9


@virtual_time
async def test_long_iterations_of_the_sender_do_not_throttle_the_link(clock):
    link = await connected(clock, 0.002)
    link.back.iteration_s = 0.2
    assert (await link.saturate(5))[0] > 0.7


@virtual_time
async def test_an_unused_window_shrinks(clock):
    link = await connected(clock, 0.12)
    await link.request(put(value=VALUE))
    assert link.outgoing.queue.may_bypass(2 * WINDOW_BYTES_MIN)
    await clock.sleep(2 * RATE_KEPT_S)
    assert not link.outgoing.queue.may_bypass(WINDOW_BYTES_MIN + 1)


@virtual_time
async def test_too_many_waiting_responses_close_the_connection(clock, monkeypatch):
    monkeypatch.setattr(connection, "UNSENT_BYTES_MAX", 1.5 * len(VALUE))
    link = await connected(clock, 0.02)
    for _ in range(3):
        assert not link.back.is_aborted
        link.request(get())
        await clock.sleep(0.05)
    assert link.back.is_aborted


@virtual_time
async def test_delayed_acknowledgements_do_not_look_like_a_faster_link(clock):
    window = SendWindow(lambda _: True, clock)
    window.probe()
    frame = bytes(200_000)
    await clock.sleep(0.1)
    window.acknowledge(0)

    # The link carries 1 MB/s. Only the last frame is acknowledged in time.
    for _ in range(5):
        await clock.sleep(0.2)
        window.write(frame)
    await clock.sleep(0.1)
    window.acknowledge(5 * len(frame))
    await clock.sleep(0.01)

    assert window.fits(250_000)
    assert not window.fits(600_000)
