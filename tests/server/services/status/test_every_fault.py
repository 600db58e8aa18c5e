"""Under each single and double fault of nodes and links, no report contradicts the truth or itself.

The command line and the status page are asked at each running node, with and without access control.
"""

import json
import re
from itertools import combinations, permutations
from typing import NamedTuple

import pytest

from ostraka._protocol.health.verdict import Health
from ostraka_cli.cluster.status import check
from ostraka_server.base.config import Access, Placement
from ostraka_server.routing.peers.links import GRACE_S
from ostraka_server.services.status.overview import Overview
from tests.simulation.stack.helpers.access_setup import turn_on
from tests.simulation.stack.helpers.placement import sharded
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

FOREVER_S = 3600.0
SETTLED_S = GRACE_S + 6.0
"""The time in which the nodes notice a silent link, and end their grace period."""
ACCESS = Access(stale_ms_max=5000)


class Fault(NamedTuple):
    """A fault of the nodes with these indexes. The node 0 is the leader of the first shard when it begins."""

    kind: str
    nodes: tuple[int, ...]

    def __str__(self) -> str:
        return f"{self.kind} {''.join(map(str, self.nodes))}"


SINGLE = [
    *(Fault(kind, (node,)) for kind in ("dead", "frozen", "isolated", "deaf") for node in range(3)),
    *(Fault("link", pair) for pair in combinations(range(3), 2)),
    *(Fault("one way", pair) for pair in permutations(range(3), 2)),
]


def is_redundant(first: Fault, second: Fault) -> bool:
    """Return whether the second fault only affects a node that the first has already stopped or isolated."""
    return first.kind in ("dead", "frozen", "isolated") and first.nodes[0] in second.nodes


def is_mirrored(faults: tuple[Fault, ...]) -> bool:
    """Return whether another case differs only by exchanging the two followers."""

    def described(order: tuple[int, ...]) -> list[tuple[str, list[int]]]:
        ends = [(fault.kind, [order[node] for node in fault.nodes]) for fault in faults]
        return sorted((kind, sorted(nodes) if kind == "link" else nodes) for kind, nodes in ends)

    return described((0, 2, 1)) < described((0, 1, 2))


DOUBLE = [pair for pair in combinations(SINGLE, 2) if not is_redundant(*pair)]
CASES = [case for case in (*((fault,) for fault in SINGLE), *DOUBLE) if not is_mirrored(case)]


def inject(cluster: Cluster, fault: Fault, hosts: list[Host]) -> None:
    host = hosts[fault.nodes[0]]
    numbers = tuple(hosts[node].number for node in fault.nodes)
    if fault.kind == "dead":
        host.kill()
    elif fault.kind == "frozen":
        host.process.pause()
    elif fault.kind == "isolated":
        cluster.cut_off([host], FOREVER_S)
    elif fault.kind == "deaf":
        cluster.wires.cut([(other.number, host.number) for other in hosts if other is not host], FOREVER_S)
    else:
        cluster.wires.cut([numbers, numbers[::-1]] if fault.kind == "link" else [numbers], FOREVER_S)


class Truth:
    """The state of the cluster according to the simulator, and not to the failure detectors of its nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self.running = [host for host in cluster.nodes if host.life is not None and not host.process.paused]
        self.stopped = [host for host in cluster.nodes if host not in self.running]
        self.leaders = {
            group: next((host for host in self.running if host.leads_group(group)), None) for group in (0, 1, 2)
        }
        self.serves = all(self.leaders.values())
        self._blocked = cluster.wires.lines.blocked

    def linked_to(self, host: Host) -> list[Host]:
        """Return a node, and the running nodes with which it can exchange messages in both directions."""
        return [
            other
            for other in self.running
            if not self._blocked((host.number, other.number)) and not self._blocked((other.number, host.number))
        ]

    def check(self, text: str, reachable: list[Host]) -> None:
        """Check what any report must satisfy. Its author can connect to the nodes in `reachable`."""
        assert "/readyz" not in text
        for host in reachable:
            assert f"{host.name} does not respond" not in text
        if len(self.running) >= 2:
            assert "ostraka recover" not in text
        if self.serves:
            assert "1 of 3 replicas" not in text and "has no leader" not in text and "have no leader" not in text
        if len(reachable) == 3:
            assert "Start it" not in text and "node replace" not in text
        if "2 of 3 replicas" in text:
            assert any(leader is None or len(self.linked_to(leader)) == 2 for leader in self.leaders.values())


async def check_command(cluster: Cluster, truth: Truth, host: Host) -> None:
    """Run `ostraka health` with one endpoint. The client can reach every node, and may ask any that it discovers."""
    client = cluster.client(host.address)
    verdict = await client.process.start(check(client, client.process.clock, 0, 2.0, pytest.fail))
    text = " ".join((*verdict.problems, *verdict.warnings))
    truth.check(text, truth.running)
    await client.close()

    if host.up.node.access.rejection is not None and verdict.summary.startswith("no node reported"):
        assert "is running, but not ready" in text and "Other nodes may be serving" in text
        return

    assert (verdict.health is Health.UNAVAILABLE) == (not (truth.leaders[1] and truth.leaders[2])), verdict
    for stopped in truth.stopped:
        assert f"{stopped.name} does not respond" in text
    for running in truth.running:
        assert (f"{running.name} is not ready" in text) == (not running.up.node.status.ready), verdict

    blamed = set(re.findall(r"(n\d) (?:does not respond|is not ready|cannot be reached)", text))
    assert verdict.summary.startswith(f"{3 - len(blamed)} of 3 nodes ready"), verdict


async def check_page(truth: Truth, host: Host) -> None:
    node = host.up.node
    page = await host.process.start(Overview(node.status, node.rpcs, host.process.clock).document())
    text = " ".join((*page["problems"], *page["warnings"]))
    linked = truth.linked_to(host)
    truth.check(text, linked)

    assert text.startswith(f"{host.name} is cut off") == (len(linked) == 1), text
    if len(linked) == 1:
        assert "ostraka recover" not in json.dumps(page) and "Start it" not in text
    if truth.serves:
        assert "unavailable" not in [group["state"] for group in page["placement"]["groups"]]


@pytest.mark.deep
@pytest.mark.parametrize("has_access_control", [False, True], ids=["open", "access control"])
@pytest.mark.parametrize("faults", CASES, ids=lambda faults: " plus ".join(map(str, faults)))
def test_every_report_is_truthful(faults: tuple[Fault, ...], has_access_control: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, ["m"])
        await client.close()
        if has_access_control:
            await turn_on(cluster)
        hosts = [cluster.must_lead, *cluster.followers]
        for fault in faults:
            inject(cluster, fault, hosts)
        await cluster.sleep(SETTLED_S)

        for host in Truth(cluster).running:
            await check_command(cluster, Truth(cluster), host)
            await check_page(Truth(cluster), host)

        cluster.wires.calm()
        for host in hosts:
            if host.life is not None and host.process.paused:
                host.process.resume()

    run(scenario, access=ACCESS)


@pytest.mark.deep
@pytest.mark.parametrize("minority", [(0,), (0, 1), (3, 4)], ids=str)
def test_a_partition_of_five_nodes_leaves_every_shard_a_quorum_on_one_side(minority: tuple[int, ...]) -> None:
    async def scenario(cluster: Cluster) -> None:
        await sharded(cluster, ["g", "m", "t"], paused=True)
        cluster.cut_off([cluster.nodes[index] for index in minority], FOREVER_S)
        await cluster.sleep(SETTLED_S)

        for host in cluster.nodes:
            client = cluster.client(host.address)
            verdict = await client.process.start(check(client, client.process.clock, 0, 2.0, pytest.fail))
            assert verdict.health is Health.DEGRADED
            assert not re.search("1 of 3|0 of 3|recover|does not respond|It has no replicas", str(verdict))

            node = host.up.node
            page = await host.process.start(Overview(node.status, node.rpcs, host.process.clock).document())
            assert "ostraka recover" not in json.dumps(page)
        cluster.wires.calm()

    run(scenario, size=5, placement=Placement(replicas=3))


@pytest.mark.deep
@pytest.mark.parametrize("node", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("fault", ["isolated", "deaf", "restarted"])
def test_no_page_blames_the_others_from_the_moment_of_its_own_fault(fault: str, node: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await sharded(cluster, ["m"])
        hosts = [cluster.must_lead, *cluster.followers]
        host = hosts[node]
        if fault == "restarted":
            host.kill()
            await cluster.sleep(SETTLED_S)
            host.start()
        else:
            inject(cluster, Fault(fault, (node,)), hosts)

        # The requests overlap, and are more frequent in the first second, in which a node starts.
        requests = []
        for pause_s in [0.01] * 20 + [0.05] * 16 + [0.25] * int(4 * SETTLED_S):
            await cluster.sleep(pause_s)
            own = host.up.node
            requests.append(host.process.start(Overview(own.status, own.rpcs, host.process.clock).document()))

        for request in requests:
            page = await request
            text = " ".join(page["problems"])
            assert not re.search(r"no leader\. |not formed|It reports: \.|link to \.|Start it|1 of 3 replicas", text)
            assert "unavailable" not in [group["state"] for group in page["placement"]["groups"]], text
            assert page["is_cut_off"] or page["is_starting"] or all(shard["leader"] for shard in page["shards"]), text
        assert page["is_cut_off"] == (fault != "restarted") == bool(page["problems"])
        cluster.wires.calm()

    run(scenario)
