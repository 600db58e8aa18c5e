"""Steps that the scripted runs with moving replicas share. A step that does not finish in time violates P14."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from random import Random
from unittest.mock import patch

from google.protobuf.text_format import MessageToString

from ostraka.errors import Retryable
from ostraka.v1.cluster_pb2 import NodesResponse
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.rules.epochs import encode_voters
from ostraka_server.wire.membership_pb2 import Move, Notices
from tests.simulation.stack.simulator.cluster import POLL_S, Cluster, SimulatedClient
from tests.simulation.stack.simulator.host import Host
from tests.simulation.violation import Violation

WITHIN_S = 20.0
REPORT_INTERVAL_S = 0.2
NO_NODE = 1

SHORT_TIMINGS_S = {
    "ostraka_server.services.hosting.assignments.LEARNER_KEPT_S": (3.0, 8.0),
    "ostraka_server.rules.placement.history.STUCK_S": (4.0, 10.0),
    "ostraka_server.rules.placement.history.AVOID_S": (2.0, 8.0),
    "ostraka_server.rules.placement.history.RETRY_S": (0.5, 2.0),
    "ostraka_server.rules.placement.history.COOLDOWN_S": (1.0, 8.0),
}
"""The timings that are longer than a run, with the values among which a random run chooses."""


@contextmanager
def short_timings(random: Random) -> Iterator[None]:
    """Shorten the timings of placement, so that a run sees moves being abandoned and their copies being deleted."""
    with ExitStack() as stack:
        for name, values in SHORT_TIMINGS_S.items():
            stack.enter_context(patch(name, random.choice(values)))
        yield


async def must(cluster: Cluster, what: str, done: Callable[[], bool], within_s: float = WITHIN_S) -> None:
    """Wait until `done` returns true."""
    end = cluster.now + within_s
    while not done():
        if cluster.now > end:
            raise Violation("P14", f"at {cluster.now:.3f}: not within {within_s} s: {what}. {cluster.misplaced()}")
        await cluster.sleep(POLL_S)


async def sharded(cluster: Cluster, keys: Iterable[str] = (), *, paused: bool = False) -> SimulatedClient:
    """Split the new cluster at these keys, wait until it is settled, and return a client.

    If `paused` is true, replicas move only on request afterwards.
    """
    await must(cluster, "the node directory is stored", lambda: cluster.watch.membership.directory.version > 0)
    client = cluster.client(timeout=WITHIN_S)
    await settled(cluster, client)
    for key in keys:
        await client.split(key)
    await settled(cluster, client)
    if paused:
        await client.configure_placement(paused=True, wait=False)
    return client


async def grow(cluster: Cluster, nodes: int) -> None:
    """Start and admit one node after the other, until the cluster has this many.

    For a large cluster, this takes much less CPU time than forming it with all its nodes as founders.
    """
    await must(cluster, "the node directory is stored", lambda: cluster.watch.membership.directory.version > 0)
    client = cluster.client(timeout=WITHIN_S)
    while len(cluster.nodes) < nodes:
        host = cluster.join(through=cluster.nodes[:1])
        await must(cluster, f"{host.name} is pending", partial(_is_pending, cluster, host))
        await client.add_node(host.name, wait=False)


def _is_pending(cluster: Cluster, host: Host) -> bool:
    leader = cluster.leader_of(SYSTEM_GROUP)
    return leader is not None and host.name in leader.up.node.roster.applicants


async def settled(cluster: Cluster, client: SimulatedClient, within_s: float = WITHIN_S) -> NodesResponse:
    """Wait until no move remains and every running node has exactly the replicas that name it. Return the report."""
    end, report = cluster.now + within_s, NodesResponse()
    while cluster.now < end:
        await cluster.sleep(REPORT_INTERVAL_S)
        with suppress(Retryable):
            report = await client.nodes(timeout=1.0)
            is_current = report.version == cluster.watch.membership.directory.version
            if report.settled and is_current and report.groups == len(cluster.watch.groups) and not cluster.misplaced():
                return report
    left = f"{cluster.misplaced()} {MessageToString(report, as_one_line=True)}"
    raise Violation("P14", f"at {cluster.now:.3f}: not settled within {within_s} s: {left}")


async def move(cluster: Cluster, client: SimulatedClient, shard: int, source: Host, target: Host) -> None:
    """Move a replica, and wait until the next epoch has a leader. The source may still have its copy."""
    await client.move_replica(shard, source.name, target.name, wait=False)
    await must(cluster, f"shard {shard} moves to {target.name}", lambda: target in cluster.voters(shard))
    await must(cluster, f"shard {shard} has a leader again", lambda: is_led(cluster, shard))


def request_voters(cluster: Cluster, shard: int, hosts: Iterable[Host]) -> bool:
    """Ask a shard's leader for any set of voters, until the request expires. Return False if there is no leader.

    Placement replaces one voter at a time, so this bypasses it, as if a node with a later directory had asked.
    """
    leader = cluster.leader_of(shard)
    if leader is None:
        return False

    replicas = leader.up.replicas
    voters = encode_voters({host.record.replica_in(shard): host.name for host in hosts})
    request = Move(group=shard, epoch=replicas.groups[shard].replica.epoch, voters=voters)
    notices = Notices(moves=[request], directory_version=leader.up.node.roster.directory.version + 1)
    leader.process.happen("request", partial(replicas._board.post, NO_NODE, notices))
    return True


def is_led(cluster: Cluster, number: int) -> bool:
    """Return whether a group has a leader in its latest epoch."""
    leader, epoch = cluster.leader_of(number), cluster.watch.groups[number].agreement.epoch
    return leader is not None and leader.up.replicas.groups[number].replica.epoch == epoch.number


def outsiders(cluster: Cluster, shard: int) -> list[Host]:
    """Return the admitted hosts that do not vote in a shard."""
    return [host for host in cluster.admitted if host not in cluster.voters(shard)]


def epochs(cluster: Cluster) -> dict[int, int]:
    """Return the latest epoch of each group. Every move increases one."""
    return {number: group.agreement.epoch.number for number, group in cluster.watch.groups.items()}
