"""Records the traffic of a short run of a simulated cluster, as sample inputs grouped by kind."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from unittest.mock import patch

from ostraka.aio import Client
from ostraka.errors import DeadlineExceeded, OutcomeUnknown
from ostraka.txn import Put
from ostraka.v1.exchange_pb2 import ExchangeRequest
from ostraka_server.base.values import Ballot, Entry
from ostraka_server.replica.driver.codec import encode, encode_beats
from ostraka_server.replica.driver.volatile_vote import VolatileVote
from ostraka_server.routing.peers.frames import FrameReader
from ostraka_server.rules.epochs import encode_seal, round_before
from ostraka_server.rules.paxos.messages import Heartbeat, HeartbeatAck, Probe, Progress
from ostraka_server.wire.replica_pb2 import Message
from tests.simulation.stack.simulator.cluster import ROUGH, Cluster, run
from tests.simulation.stack.simulator.tcp import Line
from tests.simulation.stack.workloads.background import Load

SEED = 1
SECONDS = 1.0
"""The time for which a node is down."""

ROUNDS_MAX = 10

SAMPLE_BYTES_MAX = 4096
SAMPLES_MAX = 40
"""Only the first N samples of each kind are kept. Each body of a replica message is a separate kind."""


class Traffic:
    """The samples by kind.

    The kinds are `frame`, `calls`, `replies` and the names of unary methods. `entry` and `replica BODY` are extracted
    from frames, and `command` is extracted from calls.
    """

    def __init__(self) -> None:
        self._samples: defaultdict[str, dict[bytes, None]] = defaultdict(dict)

    def samples(self, kind: str) -> Sequence[bytes]:
        """Return the distinct samples of all kinds that begin with `kind`. There must be at least one."""
        found = [data for each in sorted(self._samples) if each.startswith(kind) for data in self._samples[each]]
        assert found, f"no sample of {kind} was recorded"
        return found

    def note(self, kind: str, data: bytes) -> None:
        """Record bytes that were sent."""
        if kind == "frame":
            for frame in FrameReader().feed(data):
                for message in frame.messages:
                    self.note_replica(message)
        elif kind == "calls":
            for call in ExchangeRequest.FromString(data).calls:
                self._keep("command", call.command.SerializeToString())
        self._keep(kind, data)

    def note_replica(self, data: bytes) -> None:
        """Keep a replica message, and the entries that it proposes."""
        message = Message.FromString(data)
        self._keep(f"replica {message.WhichOneof('body')}", data)
        for each in message.accept.entries:
            self._keep("entry", each.payload)

    def _keep(self, kind: str, data: bytes) -> None:
        if len(data) <= SAMPLE_BYTES_MAX and len(self._samples[kind]) < SAMPLES_MAX:
            self._samples[kind].setdefault(data)

    @property
    def missing(self) -> set[str]:
        """The consensus messages that have no sample yet."""
        sent = {str(Message.FromString(data).WhichOneof("body")) for data in self.samples("replica")}
        return {field.name for field in Message.DESCRIPTOR.oneofs_by_name["body"].fields} - _NOT_SAMPLED - sent


_NOT_SAMPLED = {"want_snapshot", "offer_snapshot", "request_chunk", "chunk"}
"""Snapshot messages are too large to be samples."""


_OPENING = Ballot(2, round_before(2), 0)
_LEARNER_MESSAGES = (Probe(_OPENING, 4), Progress(_OPENING, 4, (Entry(5, Ballot(1, 2, 3), encode_seal(1, {2: "n2"})),)))
"""The recorded cluster has no learners, so the samples of these messages are built by hand."""

_VOLATILE_VOTE = VolatileVote(Ballot(1, 2, 1), (5, 6))
"""None of its nodes loses files."""

_BATCHES = [[(group, kind(Ballot(1, 2, 1), 7, 4)) for group in (1, 2)] for kind in (Heartbeat, HeartbeatAck)]
"""The same holds for batches of heartbeats, which are sent only if those of several groups happen to coincide."""


@cache
def record() -> Traffic:
    """Run a load with node crashes, lost messages and duplicates, until every kind of message has been sent."""
    traffic = Traffic()
    for message in (*_LEARNER_MESSAGES, _VOLATILE_VOTE):
        traffic.note_replica(encode(1, 1, 2, message))
    for batch in _BATCHES:
        traffic.note_replica(encode_beats(1, 2, batch))
    send = Line.send

    def note(line: Line, what: str, data: bytes, take: Callable[[bytes], object]) -> None:
        traffic.note(what, data)
        send(line, what, data, take)

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        load = Load(cluster, client)
        async with load:
            for _ in range(ROUNDS_MAX):
                await _round(cluster, client)
                if not traffic.missing:
                    break
            await client.split("~")
            for number in range(20):  # until the two shards have leaders on different nodes
                await client.txn(then=[Put("a transaction", str(number)), Put("~", str(number))])
                await cluster.sleep(SECONDS / 4)
                await asyncio.gather(client.get("a transaction"), client.get("~"))
        await load.check()

    with patch.object(Line, "send", note):
        run(scenario, seed=SEED)
    assert not traffic.missing, f"no {traffic.missing} were sent"
    return traffic


async def _round(cluster: Cluster, client: Client) -> None:
    """Restart a follower, let it catch up and transfer leadership to it. Then crash and restart the leader."""
    await client.members()
    await client.shards()
    cluster.wires.frames.conditions = ROUGH
    away = cluster.followers[0]
    away.kill()
    await cluster.sleep(SECONDS)
    away.start()
    await cluster.until_serves(away)
    await cluster.until(lambda: away.up.group.replica.leader is not None, 10.0)
    with suppress(OutcomeUnknown, DeadlineExceeded):  # The TakeOver message may be lost.
        await client.transfer_leader(1, away.name)
    await cluster.until(lambda: cluster.leader is not None, 10.0)
    leader = cluster.must_lead
    leader.kill()
    await cluster.until(lambda: cluster.leader is not None, 10.0)
    leader.start()
    await cluster.until_serves(leader)
    async for _ in client.range(prefix="key", limit=3):
        pass
    await client.count()
    for _ in cluster.nodes:
        await client.get("key", max_staleness=0)
    await cluster.until(lambda: cluster.leader is not None, 10.0)
