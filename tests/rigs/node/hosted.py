"""A node with the real driver, log and stores, on a disk in memory that survives restarts."""

import asyncio
from dataclasses import replace
from random import Random

from ostraka_server.base.levels import HIGHEST
from ostraka_server.replica.disk.directory.data_directory import cluster_id
from ostraka_server.replica.disk.directory.storage import open_log
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.services.hosting.replicas import Replicas
from tests.rigs.clocks import StoppedWall
from tests.rigs.node.base import CONFIG as DEFAULTS
from tests.rigs.node.base import FORMED, Node, executor_for, roster_of
from tests.rigs.node.disk import Disk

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


async def until(clock, condition, running, within_s):
    """Advance the time until `condition` holds. Fail if one of the nodes that `running` returns has crashed."""
    deadline = clock.now() + within_s
    while not condition():
        for node in running():
            assert not node.running.done(), node.running.exception()
        assert clock.now() < deadline, "the condition was not met in time"
        await clock.sleep(0.01)


class HostedNode(Node):
    """A node that hosts its replicas as the server does. By default, it is the only member of its cluster."""

    def __init__(self, clock, disk=None, *, config=CONFIG, formed=FORMED):
        super().__init__(clock, name=config.node)
        self.config = config
        self.formed = formed
        self.running = None
        """The task of the node's process, while it is started."""
        self.disk = disk or Disk()
        if disk is None:
            self.create_log()

    @classmethod
    async def started(cls, clock, disk=None):
        """Return a node that leads all its groups, at the highest feature level."""
        node = cls(clock, disk)
        await node.start()
        await node.until(lambda: all(group.replica.serving for group in node.replicas.groups.values()))
        if node.parent.group.machine.level < HIGHEST:
            node.parent.group.proposer.raise_level(HIGHEST)
            await node.until(lambda: node.parent.group.machine.level == HIGHEST)
        return node

    def create_log(self):
        """Create the empty log of a new data directory."""
        open_log(self.config, cluster_id(self.formed.members), self.disk, must_exist=False).close()

    def create_replicas(self, roster=None, seed=1):
        """Create and return the replicas of a new process, without opening them."""
        self.roster = roster or roster_of(self.config, self.formed)
        self.board = NoticeBoard(self.clock)
        self.replicas = Replicas(
            self.config,
            self.formed,
            self.gateway,
            self,
            roster=self.roster,
            board=self.board,
            storage=self.disk,
            clock=self.clock,
            wall=StoppedWall(),
            random=Random(seed),
        )
        return self.replicas

    async def start(self, roster=None, seed=1):
        """Start a process on the node's disk."""
        self.reset_gateway()
        await self.create_replicas(roster, seed).open()
        executor = executor_for(self.replicas.local, self.replicas.disk.shortage)
        transactions = self.open_gateway(self.replicas.local, executor)
        self.running = asyncio.create_task(run_all(self.replicas.run, transactions.run))

    async def kill(self):
        """Stop the process abruptly, and fail if it had crashed. The disk keeps the data that was written."""
        running, self.running = self.running, None
        running.cancel()
        (result,) = await asyncio.gather(running, return_exceptions=True)
        assert isinstance(result, asyncio.CancelledError), result

    async def restarted(self):
        """Kill the node, and return a new one that has started on the same disk."""
        await self.kill()
        return await self.started(self.clock, self.disk)

    def send(self, node, messages, lanes):
        """Discard the replicas' messages to other nodes."""
        return ()

    def last_queued_at(self, node, lane):
        return float("-inf")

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
        await until(self.clock, condition, lambda: [self], within_s=10.0)

    async def split(self, at=b"m"):
        """Split the first shard, and wait until the child has a leader."""
        assert self.parent.group.proposer.split(NEW, at)
        await self.until(lambda: NEW in self.replicas.hosted and self.child.group.replica.serving)
