"""The replicas of several nodes on virtual time. The test plays the control plane, and the network has no delay."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

from ostraka._util.clock import Clock
from ostraka_server.base.levels import HIGHEST
from ostraka_server.replica.disk.directory.storage import Storage
from ostraka_server.replica.driver import codec
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.rules.epochs import encode_voters
from ostraka_server.rules.membership.directory import Directory, NodeRecord
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.rules.paxos.formation import Announcement, FormationStage, Identity
from ostraka_server.services.hosting.replicas import Replicas
from ostraka_server.wire.membership_pb2 import Move
from tests.rigs.clocks import ManualClock
from tests.rigs.node import base
from tests.rigs.node.hosted import CONFIG, HostedNode, until

NOTICE_INTERVAL_S = 0.1


def identity_of(record):
    return Identity(record.name, ((0, record.system_replica), (1, record.id)))


class Member(HostedNode):
    """One of several nodes."""

    def __init__(self, nodes, record):
        config = replace(CONFIG)
        object.__setattr__(config, "node", record.name)  # Only the name matters here, not the addresses.
        formed = Announcement(identity_of(record), FormationStage.STARTED, nodes.founders)
        super().__init__(nodes.clock, config=config, formed=formed)
        self.record, self._nodes = record, nodes
        self.sent = []
        """The receiver and the message of everything that this node's replicas have sent."""

    async def start(self):
        await super().start(Roster(self.record, self._nodes.directory), seed=self.record.id)

    def group(self, number=FIRST_GROUP):
        return self.replicas.groups[number]

    def notice(self, number=FIRST_GROUP):
        return next(notice for notice in self.replicas.notices().replicas if notice.group == number)

    @property
    def shards(self):
        return sorted(self.replicas.groups.keys() - {0})

    @property
    def stores(self):
        return sorted(number for number, factory in self.disk.factories.items() if number and factory.size)

    def send(self, name, messages, lanes):
        self.sent += [(to, message) for data in messages for _, _, to, message in codec.decode_all(data)]
        receiver = self._nodes[self._nodes.directory.named(name).id]
        if receiver.running and not self._nodes.drops(self, receiver):
            asyncio.get_running_loop().call_soon(receiver.replicas.receive, self.record, messages)
        return ()


class Nodes(dict):
    """The nodes by ID. Node N has the replica ID N in the shards."""

    def __init__(self, clock, founders):
        records = [NodeRecord(number, 100 + number, f"n{number}") for number in range(1, founders + 1)]
        self.clock, self.moves = clock, []
        self.founders, self.directory = tuple(map(identity_of, records)), Directory.of_founders(records)
        self.drops = lambda sender, receiver: False
        """Returns whether replica messages between two nodes are lost. Notices are still delivered."""
        super().__init__((record.id, Member(self, record)) for record in records)

    @property
    def running(self):
        return [node for node in self.values() if node.running]

    def hosts(self, group=FIRST_GROUP):
        return [node for node in self.running if group in node.replicas.groups]

    def leader(self, group=FIRST_GROUP):
        return next((node for node in self.hosts(group) if node.group(group).replica.serving), None)

    def change(self, record):
        self.directory = self.directory.with_nodes(record)
        for node in self.running:
            node.roster.adopt(self.directory)

    async def admit(self, number, name=None):
        record = NodeRecord(number, 100 + number, name or f"n{number}")
        node = self[number] = Member(self, record)
        self.change(record)
        await node.start()
        return node

    def request(self, voters, group=FIRST_GROUP, epoch=1):
        """Request a move, in place of any earlier one."""
        names = {self[each].record.replica_in(group): self[each].record.name for each in voters}
        self.moves = [Move(group=group, epoch=epoch, voters=encode_voters(names))]

    async def move(self, voters, group=FIRST_GROUP):
        """Request a move, and wait until the next epoch has a serving leader."""
        epoch = self.leader(group).group(group).replica.epoch
        self.request(voters, group, epoch)
        await self.until(lambda: (leader := self.leader(group)) and leader.group(group).replica.epoch > epoch)

    async def split(self, parent, child, at):
        assert self.leader(parent).group(parent).proposer.split(child, at)
        await self.until(lambda: self.leader(child) and self.leader(child).group(child).has_own_store)

    async def until(self, condition, within_s=20.0):
        await until(self.clock, condition, lambda: self.running, within_s)

    async def exchange_notices(self):
        while True:
            for sender in self.running:
                notices = sender.replicas.notices()
                notices.moves.extend(self.moves if sender is self.running[0] else ())
                for receiver in self.running:
                    receiver.board.post(sender.record.id, notices)
            await self.clock.sleep(NOTICE_INTERVAL_S)


@asynccontextmanager
async def started(clock, founders=3):
    """Run a cluster whose groups have leaders and the highest feature level."""
    nodes = Nodes(clock, founders)
    for node in nodes.values():
        await node.start()
    exchanging = asyncio.create_task(nodes.exchange_notices())
    try:
        await nodes.until(lambda: nodes.leader(0) and nodes.leader(1))
        for number in (0, 1):
            assert nodes.leader(number).group(number).proposer.raise_level(HIGHEST)
        groups = [group for node in nodes.values() for group in node.replicas.groups.values()]
        await nodes.until(lambda: all(group.machine.level == HIGHEST for group in groups))
        yield nodes
    finally:
        exchanging.cancel()
        for node in nodes.running:
            await node.kill()


def replicas_of(storage: Storage, clock: Clock | None = None) -> Replicas:
    """Return the replicas of the only node of a cluster."""
    return HostedNode(clock or ManualClock(), storage, config=base.CONFIG).create_replicas()
