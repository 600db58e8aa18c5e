"""Opens a connection to a scripted node, and starts calls on it."""

import asyncio

from ostraka._transport.connection import Connection
from ostraka.v1.exchange_pb2 import Command, Reply
from tests.rigs.clocks import VirtualClock
from tests.rigs.transport.cluster import FakeCluster, FakeNode


def put(key: bytes, size: int = 1) -> bytes:
    command = Command()
    command.put.key = key
    command.put.value = b"v" * size
    return command.SerializeToString()


def connect(clock: VirtualClock) -> tuple[FakeNode, Connection]:
    cluster = FakeCluster(1)
    return cluster.nodes[0], Connection(cluster, "a1:1", clock)


def calling(connection: Connection, count: int, timeout: float = 5.0) -> list[asyncio.Task[Reply]]:
    return [asyncio.create_task(connection.call(put(b"k%d" % i), timeout)) for i in range(count)]
