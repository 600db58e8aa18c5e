"""A cluster of one node that splits its shards, on virtual time, with a disk that outlives it."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random

from ostraka_server.config import Limits
from ostraka_server.disk.directory.data_directory import cluster_id
from ostraka_server.disk.directory.storage import open_log
from ostraka_server.disk.log import MemoryDirectory
from ostraka_server.disk.store import MemoryFactory
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.routing import FIRST_GROUP
from ostraka_server.hosting.replicas import Replicas
from ostraka_server.levels import Level
from ostraka_server.membership.notices import NoticeBoard
from tests.gateway.wiring import connect
from tests.metered_node import CONFIG as DEFAULTS
from tests.metered_node import FORMED, FREE
from tests.rosters import roster_of
from tests.shard.script import StoppedWall

CONFIG = replace(
    DEFAULTS,
    log=replace(DEFAULTS.log, segment_bytes=256 << 10),
    paxos=replace(DEFAULTS.paxos, window_bytes=64 << 10),
    limits=replace(DEFAULTS.limits, request_bytes_max=32 << 10, value_bytes_max=16 << 10, key_bytes_max=1 << 10),
    store=replace(DEFAULTS.store, flush_interval_ms=200),
)
"""A small log is soon made and read."""

NEW = 5
"""The number of the shard that is split off."""


class Nobody:
    """A transport to no other node."""

    def send(self, node, messages): ...


class GatedRunner:
    """Work is done at once, or when its gate opens; the next pieces fail as the test says."""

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
    """A `storage.Storage`: what is written is there for the next process."""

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
    """Make it by `started`."""

    def __init__(self, clock, disk):
        self.clock, self.disk = clock, disk
        gateway = Gateway(node="n1", limits=Limits(), clock=clock)
        self.replicas = Replicas(
            CONFIG,
            FORMED,
            gateway,
            Nobody(),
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
        """It leads, and knows splits."""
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
        """What copies stores."""
        return self.disk.runners["snapshot"]

    async def until(self, is_so):
        """Let time pass until it is so."""
        for _ in range(1000):
            if is_so():
                return
            assert not self.running.done(), self.running.exception()
            await self.clock.sleep(0.01)
        raise AssertionError("it does not come to that")

    async def split(self, at=b"m"):
        """Once the new shard has a leader."""
        assert self.parent.group.proposer.split(NEW, at)
        await self.until(lambda: NEW in self.replicas.hosted and self.child.group.replica.serving)

    async def call(self, command):
        """The answer, wherever the command is carried out."""
        answered = asyncio.get_running_loop().create_future()
        self.gateway.submit(command.SerializeToString(), 5000, answered.set_result)
        return await answered

    async def kill(self):
        """What was written stays."""
        self.running.cancel()
        await asyncio.gather(self.running, return_exceptions=True)

    async def restarted(self):
        """The next process, on the same disk."""
        await self.kill()
        return await OneNode.started(self.clock, self.disk)
