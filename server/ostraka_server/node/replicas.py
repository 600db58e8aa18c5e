"""The groups of a formed node: opened, run, and closed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence

from ostraka.background import Background
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.cluster.layout_publisher import LayoutPublisher
from ostraka_server.config import Config
from ostraka_server.coordination.merges import MERGES
from ostraka_server.coordination.scatter import ScatterGather
from ostraka_server.coordination.txn.asking import Asking
from ostraka_server.coordination.txn.coordinator import Coordinator
from ostraka_server.disk.directory.data_directory import cluster_id
from ostraka_server.disk.directory.disk_reserve import DiskReserve
from ostraka_server.disk.directory.storage import open_log
from ostraka_server.driver.driver import EXPIRY_STEP_S, Driver
from ostraka_server.driver.outbox import Transport
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.layout import FIRST_GROUP, SHARDS, SYSTEM_GROUP
from ostraka_server.gateway.router import Router
from ostraka_server.hosting.child_shards import Births
from ostraka_server.hosting.hosted_group import Descriptor, HostedGroup, NodeParts
from ostraka_server.levels import UnknownLevel
from ostraka_server.logging_setup import fields
from ostraka_server.machine import Caches, ChildShard
from ostraka_server.node.surroundings import Surroundings
from ostraka_server.paxos.formation import Announcement, members_of
from ostraka_server.shard.divergence import DigestCheck
from ostraka_server.shard.group import Group
from ostraka_server.shard.reads.quorum_reads import QuorumReads
from ostraka_server.shard.transfer import hand_over, within
from ostraka_server.shard.unflushed import Unflushed

EPOCH = 1

STOP_GRACE_S = 5.0
"""How long a stopping node waits for calls under way, and for another to take over what it leads."""

log = logging.getLogger("ostraka.node")


class Replicas:
    """Of one node: `open`, `serve`, `run`; then `retire`, if others are to notice nothing, and `close`."""

    def __init__(
        self,
        config: Config,
        members: Announcement,
        gateway: Gateway,
        surroundings: Surroundings,
        transport: Transport,
    ) -> None:
        """`transport` carries messages to other nodes' replicas. Raises LogError for what the disk holds."""
        storage, clock = surroundings.storage, surroundings.clock
        self._members = members
        self._gateway = gateway
        self._storage = storage
        self._clock = clock
        self._log_runner = storage.runner("log")
        needed = config.limits.disk_reserve_bytes + config.log.segment_bytes  # the next segment is reserved at once
        self.reserve = DiskReserve(storage.path, needed, storage.runner("disk"), clock, storage.free_bytes)
        self.cluster = cluster_id(members.members)
        self.log = open_log(config, self.cluster, storage, must_exist=True)
        self.driver = Driver(log=self.log, log_runner=self._log_runner, transport=transport, clock=clock)
        self._parts = NodeParts(
            config=config,
            cluster=self.cluster,
            clock=clock,
            wall=surroundings.wall,
            random=surroundings.random,
            log=self.log,
            driver=self.driver,
            store_runner=storage.runner("store"),
            snapshot_runner=storage.runner("snapshot"),
            caches=Caches(config.store.cache_bytes),
            unflushed=Unflushed(
                lambda: len(self.groups), lambda: [each.machine.unflushed_bytes for each in self.groups.values()]
            ),
            space=self.reserve,
            others=self,
        )
        self.hosted: dict[int, HostedGroup] = {}
        """By the group's number."""
        self.digest_checks: dict[int, DigestCheck] = {}
        """By the group's number."""
        self.router: Router | None = None
        """Once the groups are open."""
        self.publisher: LayoutPublisher | None = None
        self.transactions: Coordinator | None = None
        """Both once it serves."""
        self._births = Births(self._host, clock)
        self._hosting = asyncio.Lock()
        self._tasks: asyncio.TaskGroup | None = None

    @property
    def groups(self) -> Mapping[int, Group]:
        """By number."""
        return self.driver.groups

    def lacks_space(self) -> bool:
        """Whether writes would be refused here, or come to a halt."""
        return self.reserve.refusal is not None or bool(self._births.uncopied)

    async def open(self) -> None:
        """Open every group. Raises StoreError for what the disk holds."""
        self._gateway.refusal = errors.loading()
        for number in sorted({*SHARDS, *self.log.groups}):
            await self._open(number)
        self.router = Router(self.groups)

    async def _open(self, number: int) -> HostedGroup:
        """A shard that was split off has the members of the first one, and their replicas' ids."""
        formed_as = number if number in SHARDS else FIRST_GROUP
        descriptor = Descriptor(
            group=number,
            shard=SHARDS.get(number, number),
            epoch=EPOCH,
            replica=dict(self._members.identity.replicas)[formed_as],
            members=dict(members_of(self._members.members, formed_as)),
        )
        compacts = number != SYSTEM_GROUP  # which hardly ever changes
        hosted = await HostedGroup.open(descriptor, self._storage.store(number), self._parts, compacts=compacts)
        self.hosted[number] = hosted
        self.digest_checks[number] = DigestCheck(hosted.group)
        return hosted

    async def serve(self) -> None:
        """Let calls in."""
        assert self.router is not None
        await self.reserve.check()
        self.publisher = LayoutPublisher(self.groups[SYSTEM_GROUP], self.router, self._clock)
        first_nonce = self._parts.random.getrandbits(62)
        asking = Asking(self._gateway.begin, self.router, self.driver.tell, first_nonce, self._clock)
        self.driver.on_errand = asking.hear
        self.transactions = Coordinator(asking, self.router, self._clock)
        quorum_reads = QuorumReads(self.groups, self.driver.tell, first_nonce, self._clock)
        self.driver.on_quorum_read = quorum_reads.hear
        scatter = ScatterGather(MERGES, self._gateway, self._parts.config.limits.range_response_bytes_max, self._clock)
        self._gateway.open(self.router, lambda: self.reserve.refusal, self.transactions, scatter)
        self.driver.follow(_log_leaders)
        log.info("serving", extra=fields(cluster=f"{self.cluster:016x}", groups=len(self.groups)))

    async def run(self) -> None:
        """Turn the groups until cancelled. Any exception means that the node must not go on; UnknownLevel comes by
        itself, others in groups."""
        beside = Background()
        beside.start(self.reserve.run())
        try:
            async with asyncio.TaskGroup() as tasks:
                self._tasks = tasks
                tasks.create_task(self.driver.run())
                if self.publisher is not None:
                    tasks.create_task(self.publisher.run())
                if self.transactions is not None:
                    tasks.create_task(self.transactions.run())
                for hosted in list(self.hosted.values()):
                    tasks.create_task(hosted.run())
                    tasks.create_task(self._host_all(hosted.group.machine.key_range.children))
                    if hosted.group.applier.stands:
                        self.has_split(hosted)
                try:
                    await asyncio.Future()  # until it is cancelled, as it is by the first task that fails
                finally:
                    beside.start(self._end_calls())
        except BaseExceptionGroup as failures:
            unknown: BaseException | None = failures.subgroup(UnknownLevel)
            while isinstance(unknown, BaseExceptionGroup):
                unknown = unknown.exceptions[0]
            raise unknown or failures from None
        finally:
            await beside.cancel()
            self.reserve.close()

    async def _end_calls(self) -> None:
        """A node that ends waits for its disk, which may take long: it takes no call then, and keeps its deadlines."""
        self._gateway.refusal = errors.shutting_down(self._members.identity.node)
        while True:
            await self._clock.sleep(EXPIRY_STEP_S)
            for group in list(self.groups.values()):
                group.expire(self._clock.now())

    # For the groups: see `hosted_group.Others`

    def reroute(self, group: Group, call: Call) -> None:
        self._gateway.reroute(group, call)

    def has_split(self, parent: HostedGroup) -> None:
        assert self._tasks is not None, "nothing is applied before"
        self.refresh()
        self._tasks.create_task(self._births.begin(parent))
        self._tasks.create_task(self._births.stand(parent, parent.group.machine.key_range.children[-1]))

    async def await_stores(self, births: Sequence[ChildShard]) -> None:
        await self._births.await_stores(births)

    def refresh(self) -> None:
        assert self.router is not None and self.publisher is not None
        self.router.refresh()
        self.publisher.look()

    async def _host(self, birth: ChildShard) -> HostedGroup:
        """The replica of a shard that was split off, opened now if it is not there."""
        async with self._hosting:
            if birth.group not in self.hosted:
                assert self._tasks is not None
                await self.driver.truncated(birth.group, birth.slot)
                hosted = await self._open(birth.group)
                self._tasks.create_task(hosted.run())
                self._gateway.follow(hosted.group)
        return self.hosted[birth.group]

    async def _host_all(self, births: Sequence[ChildShard]) -> None:
        for birth in births:
            await self._host(birth)

    async def retire(self) -> None:
        """While running: take nothing new, answer what is under way, let others lead."""
        log.info("stopping")
        deadline = self._clock.now() + STOP_GRACE_S
        await within(self._clock, deadline, self._gateway.close())
        for group in list(self.groups.values()):
            await within(self._clock, deadline, hand_over(group, self._clock))

    async def close(self) -> None:
        """After `run` has ended: checkpoint what was applied, and let go of the files."""
        for hosted in self.hosted.values():
            await hosted.flusher.flush()
        for group in self.groups.values():
            group.applier.lose()  # who still asks for the node's status is not to touch the stores
        await self._log_runner.run(self.log.close)
        for runner in (self._log_runner, self._parts.store_runner, self._parts.snapshot_runner):
            runner.close()
        for hosted in self.hosted.values():
            hosted.store.close()


def _log_leaders(group: Group) -> None:
    """From now on, whenever another leader is known here."""
    logged: str | None = None

    def changed() -> None:
        nonlocal logged
        if group.leader_node != logged:
            logged = group.leader_node
            log.info("leader", extra=fields(group=group.id, node=logged, round=group.replica.ballot.round))

    group.listeners.append(changed)
