"""Delivers a test's messages to a replica's snapshot sink."""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory

from ostraka_server.base.runner import Runner
from ostraka_server.base.values import ReplicaId
from ostraka_server.replica.disk.directory.disk_reserve import DiskReserve, FreeSpace
from ostraka_server.replica.disk.store import FileFactory, Image, Owner
from ostraka_server.replica.shard.snapshots.messages import SnapshotMessage
from ostraka_server.replica.shard.snapshots.sink import Delivery, SnapshotSink
from ostraka_server.replica.shard.snapshots.size_classes import SnapshotRunners
from tests.rigs.clocks import VirtualClock, turns
from tests.rigs.node.disk import InlineRunner
from tests.server.replica.shard.script import new_group


async def _install(image: Image, slot: int) -> bool:
    raise AssertionError("there is nothing to install")


def inline_runners(runner=None):
    """Return snapshot threads that all use one runner."""
    runner = runner or InlineRunner()
    return SnapshotRunners(runner, lambda name: runner)


def reserve_with_spare(clock, size):
    """Return a disk reserve with `size` spare bytes."""
    space = DiskReserve(Path("/data"), 0, InlineRunner(), clock, lambda: FreeSpace(size))
    space.free_bytes = size
    return space


async def sink_responses(
    clock: VirtualClock,
    *messages: Delivery,
    runner: Runner | None = None,
    space: DiskReserve | None = None,
) -> list[SnapshotMessage]:
    """Send messages from replica 2 to the sink of replica 1, and return its responses or raise its exception."""
    sent: list[SnapshotMessage] = []
    space = space or reserve_with_spare(clock, 1 << 62)
    with TemporaryDirectory() as directory:
        store, owner = FileFactory(Path(directory) / "group-1.db"), Owner("c", "n1", 1)

        def send(to: ReplicaId, message: SnapshotMessage) -> None:
            sent.append(message)

        sink = SnapshotSink(new_group(), store, owner, inline_runners(runner), clock, send, _install, space)
        running = asyncio.create_task(sink.run())
        for message in messages:
            sink.receive(2, message)
            await turns()
        if not running.done():
            running.cancel()
            await asyncio.wait((running,))
        else:
            await running
    return sent
