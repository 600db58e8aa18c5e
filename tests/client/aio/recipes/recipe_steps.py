"""Steps that the scenarios of queues and other recipes share."""

import asyncio
from collections import Counter
from contextlib import contextmanager, suppress
from unittest.mock import patch

from ostraka._core.calls.writer import Writer
from ostraka._transport.connection import Connection
from ostraka.errors import OutcomeUnknown, QueueEmpty
from ostraka.v1.exchange_pb2 import Command
from tests.simulation.stack.simulator.streams import ClientWire


async def started(cluster, coroutine):
    """Start a call, and give it the virtual time to reach its wait."""
    task = asyncio.create_task(coroutine)
    await cluster.sleep(0.3)
    return task


async def keys(client):
    return [each.key async for each in client.range(prefix="_recipes/")]


async def drain(queue):
    texts = []
    with suppress(QueueEmpty):
        while True:
            async with queue.take(0) as job:
                texts.append(job.text)
    return texts


async def expire(client, job):
    await client.lease(id=job._claim.held.id).revoke()


@contextmanager
def counting_requests(*clients):
    """Count the commands and the calls of the Queue service that these clients send, or else that anyone sends."""
    counts, send, unary = Counter(), Connection.send, ClientWire.unary
    clocks = [client.process.clock for client in clients]

    def counted(connection, command, *arguments, **options):
        if not clients or connection._clock in clocks:
            counts[Command.FromString(command).WhichOneof("request")] += 1
        return send(connection, command, *arguments, **options)

    def counted_unary(wire, address, method, *arguments, **options):
        if method.startswith("/ostraka.v1.Queue/") and (not clients or wire._process.clock in clocks):
            counts[method.rpartition("/")[2]] += 1
        return unary(wire, address, method, *arguments, **options)

    with patch.object(Connection, "send", counted), patch.object(ClientWire, "unary", counted_unary):
        yield counts


@contextmanager
def losing_one_response(kind, *, is_applied=True, is_for=lambda command: True):
    """Make the next write of this kind raise OutcomeUnknown."""
    write, pending = Writer.write, [kind]

    async def lossy(writer, command, *arguments):
        if command.WhichOneof("request") not in pending or not is_for(command):
            return await write(writer, command, *arguments)
        pending.clear()
        if is_applied:
            await write(writer, command, *arguments)
        raise OutcomeUnknown("the response was lost")

    with patch.object(Writer, "write", lossy):
        yield
    assert not pending
