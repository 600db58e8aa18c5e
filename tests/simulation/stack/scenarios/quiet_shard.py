"""Scripted runs in which writes wait at a leader that is replaced, in a shard that has no other writer.

Every other write would use up one of the former leader's slots, so the random tiers, which always have a load, do not
show whether those slots are decided by themselves. The first writers time out early, so that not even their retries
fill a slot.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from functools import partial

from ostraka.errors import OstrakaError, OutcomeUnknown
from ostraka.txn import Put
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers import etcd_rpcs, rpcs
from tests.simulation.stack.helpers.placement import must
from tests.simulation.stack.simulator.cluster import PAXOS, Cluster, SimulatedClient, run
from tests.simulation.stack.simulator.host import Host
from tests.simulation.violation import Violation

ELECTION_TIMEOUT_S = PAXOS.election_timeout_ms / 1000
SHORT_TIMEOUT_S = 0.3
LONG_TIMEOUT_S = 15.0
PATIENT_WRITERS = 3
OTHER_SHARD = b"z/"

DECIDED_TIMEOUTS_MAX = 3
"""The election timeouts within which a call must end, once the shard has a leader and the outage is over."""
UNDECIDED_TIMEOUTS_MAX = 6
"""The same if the slots stay undecided. The former leader learns of its successor within two timeouts, from its next
pre-vote. It then waits two more, and the SDK needs the rest for its retry."""


class Api(StrEnum):
    SDK = auto()
    PROXIED_SDK = auto()
    """The SDK behind a proxy that sends every request to the former leader."""
    TRANSACTION = auto()
    """The SDK's cross-shard transactions. The former leader coordinates them, and has proposed their commits."""
    ETCD = auto()


class Outage(StrEnum):
    RESET = auto()
    """The leader's connections are reset, and cannot be opened again for half a second."""
    PARTITION = auto()
    """The leader's packets are delayed until the others have elected a successor."""
    BROKEN_LINK = auto()
    """Like `RESET`, but the link between the former leader and its successor stays down."""


class Outcome(Enum):
    APPLIED = auto()
    NOT_APPLIED = auto()
    UNKNOWN = auto()


type Writer = Callable[[bytes, float], Awaitable[Outcome]]


@dataclass(frozen=True)
class Case:
    api: Api
    outage: Outage

    @property
    def decides_slots(self) -> bool:
        """Whether the former leader must learn the outcome of its slots."""
        return self.outage is not Outage.BROKEN_LINK


def replace_the_leader(case: Case, seed: int) -> None:
    """Run the scenario. Raises Violation if a call is late, or if its outcome is wrong or needlessly unknown."""
    run(partial(_scenario, case), seed=seed, etcd=True)


async def _scenario(case: Case, cluster: Cluster) -> None:
    reader, shard = await etcd_rpcs.enable(cluster)
    former = cluster.leader_of(shard)
    assert former is not None
    impatient = cluster.random.randint(1, 8)
    timeouts = [SHORT_TIMEOUT_S] * impatient + [LONG_TIMEOUT_S] * PATIENT_WRITERS
    writers = [await _writer(cluster, case.api, former) for _ in timeouts]
    await cluster.until_caught_up()

    if case.api is Api.TRANSACTION:
        # The other shard stages its parts first. The commits are proposed, but reach no follower.
        _withhold_proposals(former, shard)
        puts = await _start_writes(cluster, writers, timeouts)
        ends_at = cluster.now + _begin_outage(cluster, case.outage, former)
    else:
        ends_at = cluster.now + _begin_outage(cluster, case.outage, former)
        puts = await _start_writes(cluster, writers, timeouts)

    await must(cluster, "the shard has another leader", lambda: cluster.leader_of(shard) not in (None, former))
    successor = cluster.leader_of(shard)
    assert successor is not None
    if case.outage is Outage.BROKEN_LINK:
        cluster.wires.isolate([former.number], [successor.number], 60.0)

    timeouts_max = DECIDED_TIMEOUTS_MAX if case.decides_slots else UNDECIDED_TIMEOUTS_MAX
    due = max(ends_at, cluster.now) + timeouts_max * ELECTION_TIMEOUT_S
    await must(cluster, "every put ends", lambda: all(put.done() for put in puts), due - cluster.now)

    outcomes = [put.result() for put in puts]
    # The SDK resolves an unknown outcome with a retry. A client of etcd cannot do that safely.
    if (case.decides_slots or case.api is not Api.ETCD) and set(outcomes[impatient:]) != {Outcome.APPLIED}:
        raise Violation("P14", f"at {cluster.now:.3f}: the patient puts have ended with {outcomes[impatient:]}")

    stored = await _check_outcomes(reader, outcomes)
    if case.decides_slots:
        await cluster.sleep(max(0.0, due - cluster.now))  # The SDK may have left the former leader during the outage.
        await _check_that_nothing_returns(cluster, reader, shard, former, stored)


async def _writer(cluster: Cluster, api: Api, leader: Host) -> Writer:
    """Return a function that sends a put to the leader. An SDK client has already registered its session."""
    if api is Api.ETCD:
        return partial(_put_with_etcd, leader)
    client = cluster.client_through(leader) if api is Api.PROXIED_SDK else cluster.client()
    put = partial(_put_with_sdk, client, api)
    assert await put(b"warm", LONG_TIMEOUT_S) is Outcome.APPLIED
    return put


async def _put_with_sdk(client: SimulatedClient, api: Api, key: bytes, timeout: float) -> Outcome:
    try:
        if api is Api.TRANSACTION:
            await client.txn([], then=[Put(etcd_rpcs.PREFIX + key, ""), Put(OTHER_SHARD + key, "")], timeout=timeout)
        else:
            await client.put(etcd_rpcs.PREFIX + key, "", timeout=timeout)
    except OutcomeUnknown:
        return Outcome.UNKNOWN
    except OstrakaError:
        return Outcome.NOT_APPLIED
    return Outcome.APPLIED


async def _put_with_etcd(host: Host, key: bytes, timeout: float) -> Outcome:
    response = await rpcs.call(host, "/etcdserverpb.KV/Put", etcd.PutRequest(key=key), etcd_rpcs.ANONYMOUS, timeout)
    return Outcome.UNKNOWN if isinstance(response, Error) else Outcome.APPLIED


async def _start_writes(cluster: Cluster, writers: list[Writer], timeouts: list[float]) -> list[asyncio.Task[Outcome]]:
    puts = []
    for number, (put, timeout) in enumerate(zip(writers, timeouts, strict=True)):
        puts.append(asyncio.create_task(put(b"%d" % number, timeout)))
        await cluster.sleep(0.02)  # Each write gets a slot of its own.
    return puts


def _withhold_proposals(leader: Host, shard: int) -> None:
    leader.up.replicas.groups[shard].replica.leadership._replicate = lambda *arguments: None


def _begin_outage(cluster: Cluster, outage: Outage, leader: Host) -> float:
    """Separate the leader from the other nodes, but not from the clients. Return the duration of the outage."""
    if outage is Outage.PARTITION:
        seconds = cluster.random.uniform(2.2, 2.8)
        cluster.cut_off([leader], seconds)
        return seconds

    others = [host.number for host in cluster.nodes if host is not leader]
    cluster.wires.reset([link for other in others for link in ((leader.number, other), (other, leader.number))])
    cluster.cut_off([leader], 0.5)
    return 0.5


async def _check_outcomes(reader: SimulatedClient, outcomes: list[Outcome]) -> set[bytes]:
    """Check that each put was applied at most once, and as its outcome says. Return the keys that exist."""
    versions = {kv.key: kv.version async for kv in reader.range(prefix=etcd_rpcs.PREFIX)}
    allowed = {Outcome.APPLIED: (1,), Outcome.NOT_APPLIED: (0,), Outcome.UNKNOWN: (0, 1)}
    for number, outcome in enumerate(outcomes):
        version = versions.get(etcd_rpcs.PREFIX + b"%d" % number, 0)
        if version not in allowed[outcome]:
            raise Violation("P13", f"put {number} has the outcome {outcome.name}, but was applied {version} times")
    return set(versions)


async def _check_that_nothing_returns(
    cluster: Cluster, reader: SimulatedClient, shard: int, former: Host, stored: set[bytes]
) -> None:
    """Check that the former leader, when it leads again, does not revive the writes that have timed out."""
    await reader.transfer_leader(shard, former.name)
    revived = {kv.key async for kv in reader.range(prefix=etcd_rpcs.PREFIX)} - stored
    if revived:
        raise Violation("P14", f"at {cluster.now:.3f}: {sorted(revived)} were written only after the next election")
