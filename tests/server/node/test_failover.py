"""A leader whose process dies is replaced within 150 ms, and connections that end for other reasons depose nobody."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import pairwise, permutations

import pytest

from ostraka.errors import OstrakaError
from ostraka.txn import Put
from ostraka_server.base.config import Placement
from ostraka_server.replica.shard.transfer import transfer
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.services.cluster import leader_balancer
from tests.simulation.network import Conditions
from tests.simulation.stack.helpers.transactions import nothing_is_left, three_shards
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host
from tests.tiers import quick_and_deep

pytestmark = pytest.mark.simulation

NEARBY = Conditions(delay_s=(0.0002, 0.001))
FAR_APART = Conditions(delay_s=(0.058, 0.062))
PAUSE_S = 0.15
TRANSACTION_PAUSE_S = 0.5

type Call = Callable[[], Awaitable[object]]


async def longest_pause(cluster: Cluster, calls: Iterable[Call], fault: Callable[[], object], seconds: float) -> float:
    """Repeat each call for `seconds`, inject the fault early on, and return the longest time without a response."""
    end, completed = cluster.now + seconds, [cluster.now]

    async def repeat(call: Call) -> None:
        while cluster.now < end:
            await call()
            completed.append(cluster.now)

    cluster.after(cluster.random.uniform(0.05, 0.1), fault)
    await asyncio.gather(*map(repeat, calls))
    return max(later - earlier for earlier, later in pairwise(completed))


def elections(hosts: Iterable[Host]) -> Counter[int]:
    """Count the ballots that these hosts have used, by group."""
    groups = (group for host in hosts for group in host.up.replicas.groups.values())
    return sum((Counter({group.id: group.replica.elections}) for group in groups), Counter())


def all_links(cluster: Cluster) -> list[tuple[int, int]]:
    return list(permutations([node.number for node in cluster.nodes], 2))


def refuse_connections(cluster: Cluster, hosts: Iterable[Host], seconds: float) -> None:
    for host in hosts:
        cluster.after(seconds, lambda host=host, listener=host.listener: setattr(host, "listener", listener))
        host.listener = None


async def all_groups_are_led(cluster: Cluster) -> None:
    await cluster.until(lambda: all(map(cluster.leader_of, cluster.group_numbers)), 3.0)


async def lead_everything(cluster: Cluster, host: Host) -> None:
    await all_groups_are_led(cluster)
    for number in cluster.group_numbers:
        if (leader := cluster.leader_of(number)) is not host:
            assert leader is not None and leader.process is not None
            group, clock = leader.up.replicas.groups[number], leader.process.clock
            target = host.up.replicas.groups[number].replica.id
            assert await leader.process.start(transfer(group, target, clock, clock.now() + 2.0)) is None


@pytest.mark.scaled
@pytest.mark.parametrize("size", quick_and_deep([3], [5]))
@pytest.mark.parametrize("route", ["direct", "forwarded"])
@pytest.mark.parametrize("operation", ["put", "get"])
def test_calls_pause_briefly_when_the_leader_is_killed(operation: str, route: str, size: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.wires.lines.conditions = NEARBY
        leader, others = cluster.must_lead, cluster.followers
        client = cluster.client() if route == "direct" else cluster.client_through(others[0])
        await client.put("key", "value")
        before = elections(others)
        call = partial(client.put, "key", "value") if operation == "put" else partial(client.get, "key")
        assert await longest_pause(cluster, [call], leader.kill, 0.25) < PAUSE_S
        assert (elections(others) - before)[FIRST_GROUP] == 1

    run(scenario, size=size, placement=Placement(replicas=size))


@pytest.mark.deep
def test_a_node_without_a_replica_finds_the_new_leader_as_quickly() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.wires.lines.conditions = NEARBY
        await cluster.until(lambda: len(cluster.voters(FIRST_GROUP)) == 3 and not cluster.misplaced(), 60.0)
        client = cluster.client_through(next(node for node in cluster.nodes if node not in cluster.voters(FIRST_GROUP)))
        await client.put("key", "value")
        assert (
            await longest_pause(cluster, [lambda: client.put("key", "value")], cluster.must_lead.kill, 0.25) < PAUSE_S
        )

    run(scenario, size=4, placement=Placement(replicas=3))


@pytest.mark.deep
def test_a_node_that_has_just_restarted_helps_to_replace_the_leader() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.wires.lines.conditions = NEARBY
        client, follower = cluster.client(), cluster.followers[0]
        await client.put("key", "value")
        follower.kill()
        await cluster.sleep(1.7)  # The other nodes have begun a pause of 1 s between their attempts to connect.
        follower.start()
        await cluster.until(lambda: follower.serves and follower.up.group.leader_node is not None, 0.4)
        assert (
            await longest_pause(cluster, [lambda: client.put("key", "value")], cluster.must_lead.kill, 0.25) < PAUSE_S
        )

    run(scenario)


@pytest.mark.scaled
@pytest.mark.parametrize("has_resets", [False, True])
def test_a_leader_whose_machine_disappears_is_replaced_too(has_resets: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        leader, began = cluster.must_lead, cluster.now
        if has_resets:  # The connections end, but new attempts get no response.
            leader.kill()
            cluster.cut_off([leader], 60.0)
        else:
            cluster.cut_off([leader], 60.0)
            leader.kill()
        await cluster.until(lambda: cluster.leader is not None, 0.5 if has_resets else 1.5)
        assert cluster.now - began > 0.4

    run(scenario)


@pytest.mark.scaled
@pytest.mark.parametrize("unaware", [0, 1])
def test_a_voter_that_misses_the_closed_connection_delays_the_election_until_its_timeout(unaware: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.followers[unaware].up.node.peers.loss_listeners.clear()
        cluster.must_lead.kill()
        await cluster.until(lambda: cluster.leader is not None, 1.5)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("size", [3, 5])
def test_distant_nodes_share_the_shards_of_a_dead_node_with_one_election_each(size: int, monkeypatch) -> None:
    monkeypatch.setattr(leader_balancer, "CHECK_INTERVAL_S", 3600.0)  # A transfer would count as an election.

    async def scenario(cluster: Cluster) -> None:
        client, (victim, *others) = cluster.client(), cluster.nodes
        for key in "bcdef":
            await client.split(key)
        await lead_everything(cluster, victim)
        cluster.wires.lines.conditions = FAR_APART
        await cluster.sleep(0.3)
        before, groups = elections(others), cluster.group_numbers
        victim.kill()
        await cluster.until(lambda: all(map(cluster.leader_of, groups)), 0.75)
        await cluster.sleep(1.5)
        assert elections(others) - before == dict.fromkeys(groups, 1)
        assert len({cluster.leader_of(number) for number in groups if number > FIRST_GROUP}) > 1

    run(scenario, size=size, placement=Placement(replicas=size))


@pytest.mark.scaled
@pytest.mark.parametrize("network", [NEARBY, FAR_APART], ids=["nearby", "far apart"])
@pytest.mark.parametrize("event", ["one link", "all links of the leader", "one broken link", "flapping", "proxy"])
def test_connections_that_end_do_not_depose_a_healthy_leader(event: str, network: Conditions) -> None:
    async def scenario(cluster: Cluster) -> None:
        wires, leader = cluster.wires, cluster.must_lead
        await lead_everything(cluster, leader)
        wires.lines.conditions = network
        await cluster.sleep(0.3)
        before, links = elections(cluster.nodes), [(leader.number, each.number) for each in cluster.followers]
        if event == "proxy":  # It carries all connections of the cluster, and restarts.
            refuse_connections(cluster, cluster.nodes, 0.1)
            links = all_links(cluster)
        elif event != "all links of the leader":
            del links[1:]
        assert wires.reset(links)
        if event == "one broken link":
            wires.cut([links[0], links[0][::-1]], 60.0)
        for _ in range(15):
            await cluster.sleep(0.2)
            if event == "flapping":
                wires.reset(links)
        assert elections(cluster.nodes) == before and cluster.leader is leader

    run(scenario)


@pytest.mark.deep
def test_a_leader_that_only_refuses_new_connections_is_not_suspected() -> None:
    async def scenario(cluster: Cluster) -> None:
        await all_groups_are_led(cluster)
        leader, before = cluster.must_lead, elections(cluster.nodes)
        refuse_connections(cluster, [leader], 0.3)  # A proxy in front of its port restarts.
        assert leader.process is not None
        for incoming in list(leader.up.node.peers.incoming):
            leader.process.call(incoming.close)
        await cluster.sleep(2.0)
        assert elections(cluster.nodes) == before and cluster.leader is leader

    run(scenario)


@pytest.mark.deep
def test_a_long_outage_causes_few_retries() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (survivor, other) = cluster.client(), cluster.followers
        await client.put("key", "value")
        cluster.must_lead.kill()
        other.kill()
        submit, attempts = survivor.up.gateway.submit, []
        survivor.up.gateway.submit = lambda *given, **named: attempts.append(cluster.now) or submit(*given, **named)  # type: ignore[method-assign,func-returns-value]
        with pytest.raises(OstrakaError):
            await client.put("key", "value", timeout=10.0)
        assert 0 < len(attempts) <= 20

    run(scenario)


@pytest.mark.deep
def test_contended_cross_shard_transactions_pause_briefly_whichever_leader_is_killed() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await three_shards(cluster)

        async def write_two_keys() -> None:
            first, second = cluster.random.choice("abij"), cluster.random.choice("pqrs")
            began = cluster.now
            await client.txn(then=[Put(first, "value"), Put(second, "value")])
            assert cluster.now - began < TRANSACTION_PAUSE_S

        for number in cluster.group_numbers[1:]:
            await all_groups_are_led(cluster)
            victim = cluster.leader_of(number)
            assert victim is not None
            assert await longest_pause(cluster, [write_two_keys] * 6, victim.kill, 0.4) < TRANSACTION_PAUSE_S
            victim.start()
            await cluster.sleep(1.5)
        await nothing_is_left(cluster)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(3))
def test_the_delayed_heartbeats_of_a_leader_that_has_stepped_down_do_not_postpone_the_election(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        leader, followers = cluster.must_lead, cluster.followers
        for follower in followers:  # Their own timeouts must not end during the outage.
            follower.up.group.replica._timer._timeout_s = 1.39
        await cluster.sleep(0.5)

        cluster.cut_off([leader], 60.0)
        await cluster.until(lambda: not leader.up.group.leads, 1.0)
        cluster.wires.calm()
        await cluster.until(lambda: cluster.leader is not None, 0.5)
        assert cluster.leader in followers

    run(scenario, seed=seed)
