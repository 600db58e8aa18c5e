"""Every kind of response raises the client's logical time, and every kind of write carries it."""

import asyncio

import pytest

from ostraka import Client
from ostraka._util.clock import BootClock
from ostraka.errors import OutOfBounds
from ostraka.txn import Get, Put, exists
from ostraka.v1 import queue_pb2
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.rules.commands.table import request_in
from tests.client.both_clients import done, each_client, entered, listed
from tests.rigs.clocks import virtual_runner
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import ADDRESS, NodeTransport

QUEUE_RPCS = queue_pb2.DESCRIPTOR.services_by_name["Queue"].methods_by_name
WITHOUT_KEYS = ("register", "close", "renew")
"""The writes that change nothing that a snapshot shows."""


class Dated(NodeTransport):
    """Two shards whose responses all report `time`. It records the time that each write carries."""

    def __init__(self, clock):
        super().__init__(clock)
        self.node.split(b"m")
        self.time = 1
        self.carried = []

    def receive(self, stream, frame):
        for call in frame.calls:
            spec, request = request_in(call.command)
            if not spec.read_only(request) and spec.name not in WITHOUT_KEYS:
                self.carried.append(call.command.seen_time)
        super().receive(stream, frame)

    def _respond(self, stream, call, reply):
        dated = Reply.FromString(reply.SerializeToString())
        if not dated.HasField("error"):
            getattr(dated, dated.WhichOneof("result")).header.time = self.time
        elif dated.error.detail.time:
            dated.error.detail.time = self.time
        super()._respond(stream, call, dated)

    async def unary(self, address, method, request, timeout):
        data = await super().unary(address, method, request, timeout)
        if not method.startswith("/ostraka.v1.Queue/"):
            return data

        rpc = QUEUE_RPCS[method.rpartition("/")[2]]
        if rpc.name.lower() not in WITHOUT_KEYS:
            self.carried.append(getattr(queue_pb2, rpc.input_type.name).FromString(request).seen_time)
        response = getattr(queue_pb2, rpc.output_type.name).FromString(data)
        response.header.time = self.time
        return response.SerializeToString()


async def together(*calls):
    """Let the asyncio client batch these calls. The blocking client has already made them."""
    return await asyncio.gather(*map(done, calls))


async def watch_an_event(client):
    position = await done(client.position())
    await done(client.put("z", ""))
    yield
    async with entered(client.watch("z", after=position)) as watch:
        await (anext(aiter(watch)) if hasattr(watch, "__aiter__") else done(next(iter(watch))))


async def acknowledge_a_job(client):
    await done(client.queue("ack").put("job"))
    job = await done(client.queue("ack").take())
    yield
    await done(job.ack(Put("a", "")))


async def revoke_a_lease(client):
    async with entered(client.lease(60, near="a")) as lease:
        await done(client.put("a", "", lease=lease))
        yield


async def release_a_lock(client):
    async with entered(client.lock("a")):
        yield


async def put_under_a_lock(client):
    async with entered(client.lock("a")):
        yield
        await done(client.put("z", ""))


async def take_a_job(client):
    await done(client.queue("take").put("job"))
    yield
    await done(client.queue("take").take())  # The response to an acknowledgement would raise the time too.


async def exceed_a_bound(client):
    yield
    with pytest.raises(OutOfBounds):
        await done(client.increment("zero", -1, min=0))


def only(call):
    """Return a path that needs no preparation. A path yields between its preparation and its call."""

    async def path(client):
        yield
        await done(call(client))

    return path


WRITES = {
    "put": only(lambda client: client.put("a", "")),
    "put with an option": only(lambda client: client.put("a", "", prev=True)),
    "conditional put": only(lambda client: client.put("a", "", if_absent=True)),
    "put with a ttl": only(lambda client: client.put("b", "", ttl=60)),
    "batched puts": only(lambda client: together(client.put("a", ""), client.put("c", ""))),
    "put_many": only(lambda client: client.put_many({"a": "", "z": ""})),
    "batched appends": only(lambda client: together(client.append("a/", ""), client.append("c/", ""))),
    "increment": only(lambda client: client.increment("count")),
    "delete": only(lambda client: client.delete("c")),
    "delete across shards": only(lambda client: client.delete("d", end="y")),
    "txn": only(lambda client: client.txn(then=[Put("a", "")])),
    "txn across shards": only(lambda client: client.txn(then=[Put("a", ""), Put("z", "")])),
    "batched txns": only(lambda client: together(*(client.txn(then=[Put(key, "")]) for key in "ac"))),
    "batched txns across shards": only(
        lambda client: together(*(client.txn(then=[Put(key, "") for key in keys]) for keys in ("az", "cy")))
    ),
    "fenced put": put_under_a_lock,
    "release": release_a_lock,
    "revoke": revoke_a_lease,
    "put of a job": only(lambda client: client.queue("put").put("job")),
    "take of a job": take_a_job,
    "ack": acknowledge_a_job,
}
READS = {
    "get": only(lambda client: client.get("z")),
    "serializable get": only(lambda client: client.get("z", serializable=True)),
    "batched gets": only(lambda client: together(client.get("y"), client.get("z"))),
    "get_many": only(lambda client: client.get_many(["y", "z"])),
    "get_many across shards": only(lambda client: client.get_many(["a", "z"])),
    "range": only(lambda client: listed(client.range("y", "zz"))),
    "range across shards": only(lambda client: listed(client.range())),
    "count": only(lambda client: client.count("y", "zz")),
    "read-only txn": only(lambda client: client.txn([exists("z")], then=[Get("z")])),
    "watch": watch_an_event,
    "error that reveals a value": exceed_a_bound,
}


def run(kind, scenario):
    async def with_asyncio(clock):
        cluster = Dated(clock)
        async with client_of(cluster, clock) as client:
            await scenario(cluster, client)

    if kind == "asyncio":
        runner, clock = virtual_runner()
        with runner:
            runner.run(with_asyncio(clock))
    else:
        cluster = Dated(BootClock())
        with Client(ADDRESS, timeout=60, _transport=cluster) as client:
            asyncio.run(scenario(cluster, client))


@each_client
def test_every_write_carries_the_time_that_the_client_has_seen(kind):
    async def scenario(cluster, client):
        for name, path in WRITES.items():
            async for _ in path(client):
                cluster.time += 1
                await done(client.get("z"))
                cluster.carried.clear()
            assert set(cluster.carried) == {cluster.time}, name

    run(kind, scenario)


@pytest.mark.deep
@each_client
def test_every_response_raises_the_time_and_none_lowers_it(kind):
    async def scenario(cluster, client):
        await done(client.put_many({"a": "", "z": ""}))  # The sessions exist from here on.
        highest = 10
        for name, path in (READS | WRITES).items():
            for time in (highest := highest + 1, 1):
                async for _ in path(client):
                    cluster.time = time
                await done(client.put("a", ""))
                assert cluster.carried[-1] == highest, name

    run(kind, scenario)
