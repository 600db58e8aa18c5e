"""A single-node cluster in virtual time that can split its shards. Its disk survives restarts."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random

from ostraka_server.config import Limits
from ostraka_server.disk.directory.data_directory import cluster_id
from ostraka_server.disk.directory.storage import open_log
from ostraka_server.disk.store import MemoryFactory
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.routing import FIRST_GROUP
from ostraka_server.hosting.replicas import Replicas
from ostraka_server.levels import Level
from ostraka_server.membership.notices import NoticeBoard
from tests.disk.log.memory import MemoryDirectory
from tests.rigs.node.base import connect
from tests.rigs.node.metered import CONFIG as DEFAULTS
from tests.rigs.node.metered import FORMED, FREE
from tests.rosters import roster_of
from tests.shard.script import StoppedWall

CONFIG = replace(
    DEFAULTS,
    log=replace(DEFAULTS.log, segment_bytes=256 << 10),
    paxos=replace(DEFAULTS.paxos, window_bytes=64 << 10),
    limits=replace(DEFAULTS.limits, request_bytes_max=32 << 10, value_bytes_max=16 << 10, key_bytes_max=1 << 10),
    store=replace(DEFAULTS.store, flush_interval_ms=200),
)
"""The log is small, so that it is fast to create and to read."""

NEW = 5
"""The number of the shard that is split off."""


class NullTransport:
    """A transport that discards every message."""

    def send(self, node, messages): ...


class GatedRunner:
    """Runs work inline once its gate is open. The next jobs raise the exceptions in `failures`."""

    def __init__(self):
        self.gate = asyncio.Event()
        self.gate.set()
        self.failures = []

    async def run(self, work):
        await self.gate.wait()
        if self.failures:
            raise self.failures.pop(0)
        return work()

    def close(self): ...


class Disk:
    """A `storage.Storage` in memory, whose contents remain available to the next process."""

    path = CONFIG.data_dir

    def __init__(self):
        self._log = MemoryDirectory()
        self.factories = {}
        self.runners = {}

    def log(self):
        return self._log

    def store(self, group):
        before = self.factories.get(group)
        self.factories[group] = MemoryFactory(before and before.serialize(), name=f"group {group}")
        return self.factories[group]

    def runner(self, name):
        self.runners[name] = GatedRunner()
        return self.runners[name]

    def free_bytes(self):
        return FREE


async def run_all(*runs):
    """Run until one task fails or this one is cancelled, and wait for all of them to end."""
    tasks = [asyncio.create_task(run()) for run in runs]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    for task in tasks:
        if not task.cancelled():
            task.result()


class OneNode:
    """A node that is the only member of its cluster. Create it with `started`."""

    def __init__(self, clock, disk):
        self.clock, self.disk = clock, disk
        gateway = Gateway(node="n1", limits=Limits(), clock=clock)
        self.replicas = Replicas(
            CONFIG,
            FORMED,
            gateway,
            NullTransport(),
            roster=roster_of(CONFIG, FORMED),
            board=NoticeBoard(clock),
            storage=disk,
            clock=clock,
            wall=StoppedWall(),
            random=Random(1),
        )
        self.gateway = gateway

    @classmethod
    async def started(cls, clock, disk=None):
        """Return a node that leads all its groups, at the feature level for splits."""
        if disk is None:
            disk = Disk()
            open_log(CONFIG, cluster_id(FORMED.members), disk, must_exist=False).close()
        node = cls(clock, disk)
        await node.replicas.open()
        transactions = connect(node.gateway, node.replicas.local, clock)
        node.running = asyncio.create_task(run_all(node.replicas.run, transactions.run))
        await node.until(lambda: all(group.replica.serving for group in node.replicas.groups.values()))
        if node.parent.group.machine.level < Level.SHARDS:
            node.parent.group.proposer.raise_level(Level.SHARDS)
            await node.until(lambda: node.parent.group.machine.level == Level.SHARDS)
        return node

    @property
    def parent(self):
        return self.replicas.hosted[FIRST_GROUP]

    @property
    def child(self):
        return self.replicas.hosted[NEW]

    @property
    def copying(self):
        """The runner that copies stores."""
        return self.disk.runners["snapshot"]

    async def until(self, condition):
        """Advance the time until `condition` holds."""
        for _ in range(1000):
            if condition():
                return
            assert not self.running.done(), self.running.exception()
            await self.clock.sleep(0.01)
        raise AssertionError("the condition was not met in time")

    async def split(self, at=b"m"):
        """Split the first shard, and wait until the child has a leader."""
        assert self.parent.group.proposer.split(NEW, at)
        await self.until(lambda: NEW in self.replicas.hosted and self.child.group.replica.serving)

    async def call(self, command):
        """Submit a command through the gateway, and return its reply."""
        reply = asyncio.get_running_loop().create_future()
        self.gateway.submit(command.SerializeToString(), 5000, reply.set_result)
        return await reply

    async def kill(self):
        """Stop the node abruptly. Its disk keeps the data that was written."""
        self.running.cancel()
        await asyncio.gather(self.running, return_exceptions=True)

    async def restarted(self):
        """Kill the node, and start a new process on the same disk."""
        await self.kill()
        return await OneNode.started(self.clock, self.disk)
