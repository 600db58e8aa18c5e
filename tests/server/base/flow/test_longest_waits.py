"""Wherever work is delayed to be batched, each item's wait is bounded, whatever arrives before and after it.

Each subject gets a steady stream of patient and urgent items, and no other traffic that could end a delay.
"""

import asyncio
import re
from contextlib import AsyncExitStack
from unittest.mock import patch

import pytest

from ostraka._core.calls.batcher import LINGER_S, LINGER_SHARE
from ostraka._core.calls.queueing import Queueing
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import PutRequest
from ostraka_server.api.v1.command_services import KvService
from ostraka_server.replica.driver.deferral import DEFERRED_S
from ostraka_server.replica.shard.proposals import RESOLVE_DELAY_S
from ostraka_server.replica.shard.waits.renewal_delay import DELAY_MAX_S
from ostraka_server.routing.gateway.batcher import DEADLINE_SHARE, STALLED_S
from ostraka_server.rules.paxos import PaxosConfig
from ostraka_server.rules.paxos.messages import Accept
from tests.rigs.clocks import turns, virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport
from tests.server.api.v1.command_calls import Context
from tests.server.replica.shard.calls import RecordedCall, put
from tests.server.replica.shard.driver_rig import DriverRig
from tests.server.replica.shard.script import new_group

ITEMS = 12
PATIENT_TIMEOUT_S = 5.0
URGENT_TIMEOUT_S = 0.2
ROUNDING_S = 1e-6

STREAMS = {
    "patient": lambda number: False,
    "urgent first": lambda number: number == 1,
    "urgent later": lambda number: number == 2,
    "alternating": lambda number: number % 2 == 0,
}
"""Whether each item is urgent. The first item may find an idle subject, so the order begins with the second."""


class Subject:
    """A component that delays items, and the record of when it has passed them on."""

    patient_s: float
    urgent_s: float
    """The longest waits that the component promises."""

    def __init__(self, clock, cleanup: AsyncExitStack) -> None:
        self.clock = clock
        self.cleanup = cleanup
        self.sent_at: dict[bytes, float] = {}

    async def start(self) -> None:
        raise NotImplementedError

    async def submit(self, key: bytes, *, is_urgent: bool) -> None:
        """Offer an item, without waiting for its result."""
        raise NotImplementedError

    def record(self, message: bytes) -> None:
        for key in re.findall(rb"<\d+>", message):
            self.sent_at.setdefault(key, self.clock.now())

    def in_background(self, coroutine) -> None:
        task = asyncio.create_task(coroutine)
        self.cleanup.push_async_callback(lambda: asyncio.gather(task, return_exceptions=True))
        self.cleanup.callback(task.cancel)


class SdkBatches(Subject):
    """A client of a cluster that had long queues, and has then stopped responding."""

    patient_s = LINGER_S
    urgent_s = LINGER_SHARE * URGENT_TIMEOUT_S

    async def start(self) -> None:
        cluster = NodeTransport(self.clock)
        self.cleanup.enter_context(patch.object(Queueing, "linger_s", lambda *_: 1.0))
        self._client = await self.cleanup.enter_async_context(client_of(cluster, self.clock))
        await self._client.get("z")
        await self.clock.sleep(1.0)
        cluster.receive = lambda stream, frame: self.record(frame.SerializeToString())

    async def submit(self, key: bytes, *, is_urgent: bool) -> None:
        self.in_background(self._client.get(key, timeout=URGENT_TIMEOUT_S if is_urgent else PATIENT_TIMEOUT_S))


class UnaryBatches(Subject):
    """A gateway whose shard decides nothing."""

    patient_s = STALLED_S
    urgent_s = DEADLINE_SHARE * URGENT_TIMEOUT_S

    async def start(self) -> None:
        def record_and_never_reply(command, *arguments, **options):
            self.record(command)
            return RecordedCall(Command.FromString(command))

        gateway = SteppedNode(self.clock).gateway
        gateway.submit = record_and_never_reply
        self._service = KvService(gateway, self.clock)

    async def submit(self, key: bytes, *, is_urgent: bool) -> None:
        context = Context(URGENT_TIMEOUT_S if is_urgent else PATIENT_TIMEOUT_S)
        self.in_background(self._service.Put(PutRequest(key=key), context))


class Leader(Subject):
    """A leader whose quorum is formed by n2. An item has been passed on once it is sent to `follower`."""

    follower: str

    async def start(self) -> None:
        self.rig = DriverRig(self.clock, new_group(clock=self.clock))
        self.cleanup.push_async_callback(self.rig.stop)
        await self.rig.lead()
        self.rig.group.submit(RecordedCall(put()))
        await turns()
        await self.rig.accepted(2, 2)

        transport = self.rig.transport
        send = transport.send

        def send_and_record(node, *arguments):
            transport.sent.clear()
            result = send(node, *arguments)
            for _, message in transport.sent:
                if node == self.follower and isinstance(message, Accept):
                    self.record(b"".join(entry.payload for entry in message.entries))
            return result

        transport.send = send_and_record


class DelayedRenewals(Leader):
    """Renewals with long and short TTLs. `tests/features/leases/test_renewal_delay.py` checks their delays."""

    follower = "n2"
    patient_s = DELAY_MAX_S / 2
    urgent_s = DELAY_MAX_S / 20

    async def submit(self, key: bytes, *, is_urgent: bool) -> None:
        call = RecordedCall(Command(renew={"key": key, "leases": [7], "background": True}))
        self.rig.group.proposer.add(call, self.urgent_s if is_urgent else self.patient_s)


class DelayedResolves(DelayedRenewals):
    """The last steps of cross-shard transactions, which are more urgent than the renewals among them."""

    urgent_s = RESOLVE_DELAY_S

    async def submit(self, key: bytes, *, is_urgent: bool) -> None:
        if is_urgent:
            self.rig.group.proposer.add(RecordedCall(Command(resolve={"start": key})), self.urgent_s)
        else:
            await super().submit(key, is_urgent=False)


class DeferredAccepts(Leader):
    """The entries for the spare follower. An entry is urgent if the other follower is late with its vote."""

    follower = "n3"
    patient_s = PaxosConfig().heartbeat_s
    urgent_s = DEFERRED_S

    async def submit(self, key: bytes, *, is_urgent: bool) -> None:
        slot = self.rig.group.replica.leadership.next_slot
        self.rig.group.submit(RecordedCall(put(key)))
        await turns()
        self.in_background(self._vote(slot, 2 * DEFERRED_S if is_urgent else 0.0))

    async def _vote(self, slot: int, delay_s: float) -> None:
        await self.clock.sleep(delay_s)
        await self.rig.accepted(2, slot)


@pytest.mark.deep
@pytest.mark.parametrize("stream", STREAMS)
@pytest.mark.parametrize("kind", [SdkBatches, UnaryBatches, DelayedRenewals, DelayedResolves, DeferredAccepts])
def test_no_item_of_a_steady_stream_waits_longer_than_its_own_bound(kind: type[Subject], stream: str) -> None:
    @virtual_time
    async def check(clock) -> None:
        async with AsyncExitStack() as cleanup:
            subject = kind(clock, cleanup)
            await subject.start()

            # An item arrives while the previous one may still wait, so a timer that each arrival restarts never fires.
            due_at = {}
            for number in range(ITEMS):
                key = b"<%d>" % number
                is_urgent = STREAMS[stream](number)
                bound_s = subject.urgent_s if is_urgent else subject.patient_s
                due_at[key] = clock.now() + bound_s
                await subject.submit(key, is_urgent=is_urgent)
                await clock.sleep(0.3 * min(bound_s, subject.patient_s / 2))
            await clock.sleep(2 * subject.patient_s)

            assert subject.sent_at.keys() == due_at.keys()
            late_s = {key: at - due_at[key] for key, at in subject.sent_at.items() if at > due_at[key] + ROUNDING_S}
            assert late_s == {}
            assert len(set(subject.sent_at.values())) < ITEMS, "nothing was batched"

    check()
