"""A driver with several idle groups, whose other replicas the test plays."""

from functools import partial

from ostraka_server.base.values import Ballot
from ostraka_server.replica.driver import codec
from ostraka_server.rules.paxos import messages as m
from tests.rigs.clocks import turns
from tests.server.replica.shard.driver_rig import DriverRig
from tests.server.replica.shard.script import new_group, peer

GROUPS = (1, 2, 3)


class IdleGroups:
    """Replica 1 of three idle groups. It either follows replica 2 in all of them, or leads all of them."""

    def __init__(self, clock):
        self.clock = clock
        self.rig = DriverRig(clock, *(new_group(number=number, now=clock.now) for number in GROUPS))
        self.driver = self.rig.driver
        self.sent = []
        self.rig.transport.send = self._send
        self.stepped = []
        for group in self.rig.groups:
            self._watch(group)
            group._host.on_wake = partial(self.driver.wake, group)

    def _send(self, node, messages, lanes):
        self.sent.append((node, [list(codec.decode_all(data)) for data in messages]))
        return ()

    def _watch(self, group):
        step = group.stepper.step

        def noted(now):
            self.stepped.append(group.id)
            return step(now)

        group.stepper.step = noted

    def receive(self, sender, *messages):
        """Deliver encoded messages from a node."""
        self.driver.receive(peer(sender), messages)

    def clear(self):
        self.sent.clear()
        self.stepped.clear()

    async def led_by_2(self):
        self.receive(2, *(codec.encode(number, 2, 1, heartbeat(number, 1)) for number in GROUPS))
        await turns()
        self.clear()

    async def lead(self):
        """Become the leader of all groups, with replica 2 granting every request."""
        while not all(group.replica.serving for group in self.rig.groups):
            requests = [each for node, messages in self.sent if node == "n2" for part in messages for each in part]
            self.sent.clear()
            for number, _, _, message in requests:
                for answer in responses(message):
                    self.receive(2, codec.encode(number, 2, 1, answer))
            await self.clock.sleep(0.05)
        await self.clock.sleep(0.3)
        self.acknowledge()
        await turns()
        self.clear()

    def acknowledge(self):
        """Make replica 2 acknowledge all heartbeats sent so far, with one message for each message that it received."""
        for node, messages in self.sent:
            for part in messages:
                acks = [
                    (number, m.HeartbeatAck(message.ballot, message.nonce, message.decided_through))
                    for number, _, _, message in part
                    if node == "n2" and isinstance(message, m.Heartbeat)
                ]
                if acks:
                    self.receive(2, codec.encode_beats(2, 1, acks))


def responses(message):
    if isinstance(message, m.PrePrepare):
        yield m.PrePromise(message.ballot, True, Ballot(0, 0, 0), 0)
    elif isinstance(message, m.Prepare):
        yield m.Promise(message.ballot, (), 0)
    elif isinstance(message, m.Accept):
        yield m.Accepted(message.ballot, tuple(entry.slot for entry in message.entries))


def heartbeat(number, nonce, decided_through=0):
    return m.Heartbeat(Ballot(1, 10 + number, 2), nonce, decided_through)
