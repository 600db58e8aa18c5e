"""Nodes are added, replaced and removed while the cluster serves requests."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from random import Random
from unittest.mock import patch

import pytest

from ostraka.checking import longest_gap
from ostraka.errors import ChangeIncomplete, ChangeRejected, NoSuchNode, NotUpgraded
from ostraka.v1.cluster_pb2 import Node
from ostraka_server.base.config import Address, Log, Placement, Store
from ostraka_server.base.levels import HIGHEST
from ostraka_server.routing.peers.admission.standing import NodeRemoved
from ostraka_server.rules.paxos import replica
from ostraka_server.rules.paxos.messages import TakeOver
from tests.simulation.mutants.hunt import hunt
from tests.simulation.stack.helpers.membership import WAIT_S, pending, ready, replace_node
from tests.simulation.stack.helpers.upgrades import from_older_releases
from tests.simulation.stack.helpers.upgrades import replace as install_release
from tests.simulation.stack.scenarios import move_sweep, slow_child
from tests.simulation.stack.simulator import older_release
from tests.simulation.stack.simulator.cluster import LOG, Cluster, run
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.workloads.background import Load

pytestmark = pytest.mark.simulation

PAUSE_MAX_S = 0.5
SHORT_LOG: Log = replace(LOG, retain_entries=10)
HASTY_STORE = Store(flush_interval_ms=100)


def voters(cluster: Cluster) -> set[frozenset[int]]:
    return cluster.watch.membership.needed_voters


def only(*hosts: Host) -> set[frozenset[int]]:
    """Return the result of `voters` if these hosts are the voters of every group."""
    return {frozenset(host.id for host in hosts)}


@pytest.mark.deep
def test_all_nodes_are_replaced_in_turn_under_load_without_a_long_pause() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (dead, wiped, running) = await ready(cluster), cluster.nodes
        load, spans = Load(cluster, callers=2), []

        async def replace_timed(old: Host, new: Host) -> None:
            await pending(cluster, new)
            written = len(load.writes)
            await cluster.until(lambda: len(load.writes) > written + 2, 5.0)  # The failover is not a seal's pause.
            began = cluster.now
            await client.replace_node(old.name, new.name, wait_timeout=WAIT_S)
            await cluster.sleep(PAUSE_MAX_S)
            spans.append((began, cluster.now))

        await client.split("z")
        async with load, client.lock("lock", 8.0) as lock, client.lease(8.0) as lease:
            await client.put("z leased", "", lease=lease)
            cluster.retire(dead)
            await replace_timed(dead, cluster.join())
            await replace_timed(wiped, cluster.wipe(wiped))
            await replace_timed(running, cluster.join())
            await client.put("z fenced", "", fence=("lock", lock.token))
            assert await client.get("z leased") is not None
            token = lock.token
        async with client.lock("lock", 8.0) as lock:
            assert lock.token > token
        assert voters(cluster) == only(*cluster.nodes[1:])
        assert max(longest_gap(load.history.operations(), *span).seconds for span in spans) < PAUSE_MAX_S
        await load.check()

    run(scenario)


@pytest.mark.deep
def test_one_node_grows_to_three_in_one_seal_and_then_survives_its_loss() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (founder,) = await ready(cluster), cluster.nodes
        await client.put("key", "value")
        await client.add_node((await pending(cluster, cluster.join())).name, wait_timeout=WAIT_S)
        assert voters(cluster) == only(founder)
        await client.add_node((await pending(cluster, cluster.join())).name, wait_timeout=WAIT_S)
        assert voters(cluster) == only(*cluster.nodes)
        assert {group.replica.epoch for number in cluster.group_numbers for group in cluster.groups(number)} == {2}
        cluster.retire(founder)
        assert (await client.put("key", "other", prev=True)).prev.value == b"value"

    run(scenario, size=1)


@pytest.mark.deep
def test_a_sole_node_is_replaced_and_its_client_follows() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (old,), new = await ready(cluster), cluster.nodes[:1], cluster.join()
        async with Load(cluster, callers=1) as load:
            await replace_node(cluster, client, old, new)
        await cluster.until(lambda: old.life is None, WAIT_S)
        assert voters(cluster) == only(new)
        await load.check()

    run(scenario, size=1)


@pytest.mark.deep
def test_the_cluster_recovers_when_all_addresses_change_and_each_node_knows_one() -> None:
    async def scenario(cluster: Cluster) -> None:
        await (await ready(cluster)).put("key", "value")
        for host in cluster.nodes:
            host.kill()
        one, two, three = cluster.nodes
        cluster.move(one, "a", through=[two])  # This address is out of date a moment later.
        cluster.move(two, "b", through=[one])
        cluster.move(three, "c", through=[one])
        for host in cluster.nodes:
            host.start()
        assert (await cluster.client(three.address).get("key", timeout=10)).value == b"value"
        await cluster.until(lambda: three.up.node.peers.is_reachable(two.name), 5.0)
        one.kill()
        client = cluster.client(two.address)
        await client.put("key", "without the node that both had known", timeout=10)
        assert [node.client_address for node in (await client.nodes()).nodes] == ["a:1", "b:1", "c:1"]

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("was_down", [False, True])
def test_a_removed_node_stops_and_its_directory_is_rejected_even_without_peers(was_down: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, old = await ready(cluster), cluster.nodes[0]
        if was_down:
            old.kill()
        await replace_node(cluster, client, old, cluster.join())
        if was_down:
            old.start()
        await cluster.until(lambda: old.life is None, WAIT_S)
        assert isinstance(old.ended_by, NodeRemoved)
        cluster.cut_off([old], 60.0)
        old.start()
        with pytest.raises(NodeRemoved, match="can be deleted"):
            await cluster.until_serves(old)

    run(scenario)


@pytest.mark.deep
def test_a_node_that_was_down_while_all_its_peers_were_replaced_catches_up() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (away, two, three) = await ready(cluster), cluster.nodes
        away.kill()
        async with Load(cluster, callers=1) as load:
            await replace_node(cluster, client, two, cluster.join())
            await client.split("key 3")
            await replace_node(cluster, client, three, cluster.join())
        cluster.retire(two)
        cluster.retire(three)
        away.start()
        await cluster.until(lambda: away.whole and len(away.up.replicas.groups) == 3, WAIT_S)
        await cluster.until_caught_up()
        cluster.nodes[-1].kill()
        await cluster.client(away.address).put("a write", "that needs its vote", timeout=10)
        await load.check()

    run(scenario, log=SHORT_LOG, store=HASTY_STORE)


@pytest.mark.deep
@pytest.mark.parametrize("delay_s", [0.0, 0.1, 0.3])
def test_a_shard_that_is_split_during_a_move_is_moved_with_its_child(delay_s: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, old = await ready(cluster), cluster.nodes[0]
        await client.put("z", "in the child")
        new = await pending(cluster, cluster.join())
        change = await client.replace_node(old.name, new.name, wait=False)
        await cluster.sleep(delay_s)
        await client.split("m")
        await client.wait_for_change(change, wait_timeout=WAIT_S)
        assert voters(cluster) == only(*cluster.nodes[1:])
        cluster.retire(old)
        cluster.nodes[0].kill()
        assert (await client.get("z", timeout=10)).value == b"in the child"

    run(scenario)


@pytest.mark.deep
def test_the_upgrade_is_finished_without_a_dead_node_which_is_then_replaced() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (one, two, dead) = cluster.client(), cluster.nodes
        await client.put("key", "value")
        cluster.retire(dead)
        for host in (one, two):
            await install_release(cluster, host)
        assert (await client.get("key", timeout=10)).value == b"value"
        with pytest.raises(NotUpgraded, match=dead.name):
            await client.finish_upgrade()
        assert await client.finish_upgrade(without=[dead.name]) == HIGHEST
        await replace_node(cluster, await ready(cluster), dead, cluster.join())
        assert voters(cluster) == only(*cluster.nodes)
        await cluster.until_caught_up()

    from_older_releases(scenario)


@pytest.mark.deep
def test_a_leader_is_replaced_even_if_its_leadership_transfer_is_lost() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, old = await ready(cluster), cluster.must_lead
        with patch.dict(replica._HANDLERS, {TakeOver: lambda *arguments: None}):
            await replace_node(cluster, client, old, cluster.join())
        assert voters(cluster) == only(*cluster.admitted)

    run(scenario)


@pytest.mark.deep
def test_a_move_does_not_make_the_quorum_depend_on_a_node_that_the_leader_cannot_reach() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, leader, (old, dead) = await ready(cluster), cluster.must_lead, cluster.followers
        new = await pending(cluster, cluster.join())
        await client.add_node(new.name, wait_timeout=WAIT_S)
        dead.kill()
        cluster.wires.cut([(leader.number, new.number)], 8.0)  # The leader still receives the new node's notices.
        await cluster.sleep(1.5)
        change = await client.remove_nodes(old.name, wait=False, timeout=10)
        await cluster.sleep(2.0)
        await client.put("key", "value", timeout=1.0)
        await client.wait_for_change(change, wait_timeout=WAIT_S, timeout=10)

    run(scenario, placement=Placement(stable_after_ms=0))


@pytest.mark.deep
def test_a_removal_that_is_cancelled_leaves_the_node_active() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, old = await ready(cluster), cluster.nodes[0]
        new = await pending(cluster, cluster.join())
        new.disk.slowness["snapshot"] = 5000.0
        await client.replace_node(old.name, new.name, wait=False)
        new.disk.slowness.clear()
        await client.remove_nodes(old.name, cancel=True, wait_timeout=WAIT_S)
        assert [node.state for node in (await client.nodes()).nodes] == [Node.ACTIVE] * 4
        await cluster.until_caught_up()

    run(scenario)


@pytest.mark.deep
def test_a_child_shard_enters_its_next_epoch_only_with_its_own_store() -> None:
    slow_child.seal_before_the_copy(seed=0)
    assert hunt("borrower enters epoch", [0]).invariant == "M5"


@pytest.mark.deep
def test_a_replacement_survives_a_crash_at_a_sample_of_its_crash_points() -> None:
    found = move_sweep.crashes(seed=1)
    assert {crash.host for crash in found} == {1, 2, 3, 4}
    for crash in Random(0).sample(found, 8):
        move_sweep.survive(crash)


# Bad input


@pytest.mark.deep
def test_invalid_names_are_rejected_and_change_nothing() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, before = await ready(cluster), cluster.watch.membership.directory
        await pending(cluster, cluster.join("n4"))
        for request, message in (
            (lambda: client.add_node("n9"), "--join"),
            (lambda: client.replace_node("n9", "n4"), "n9"),
            (lambda: client.replace_node("n1", "n9"), "--join"),
            (lambda: client.replace_node("n1", "n2"), "n2"),
            (lambda: client.remove_nodes("n9"), "n9"),
            (lambda: client.remove_nodes("n1"), "replace"),
        ):
            with pytest.raises((ChangeRejected, NoSuchNode), match=message):
                await request()
        assert (await client.replace_node("n1", "n4", dry_run=True)).moves
        assert cluster.watch.membership.directory == before

    run(scenario)


def start_duplicate(cluster: Cluster) -> Host:
    return cluster.join("n2", hostname="elsewhere")


def start_foreigner(cluster: Cluster) -> Host:
    return cluster.join(cluster="another")


def start_outdated(cluster: Cluster) -> Host:
    host = cluster.join()
    older_release.imitate(host.up.node)
    return host


def start_unreachable(cluster: Cluster) -> Host:
    return cluster.join(advertise_replica=Address("mistyped", 2))


@pytest.mark.deep
@pytest.mark.parametrize(
    ("start", "reason"),
    [
        (start_duplicate, "running"),
        (start_foreigner, "another"),
        (start_outdated, "release"),
        (start_unreachable, "mistyped:2"),
    ],
)
def test_an_unsuitable_node_is_rejected_with_the_reason(start: Callable[[Cluster], Host], reason: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, before, host = await ready(cluster), cluster.watch.membership.directory, start(cluster)
        await cluster.sleep(3.0)
        with pytest.raises(ChangeRejected):
            await client.add_node(host.name)
        with pytest.raises(ChangeRejected, match=reason):
            await client.replace_node("n2", host.name)
        assert cluster.watch.membership.directory == before
        assert not host.serves
        await cluster.client(cluster.nodes[1].address).put("key", "value")

    run(scenario)


@pytest.mark.deep
def test_of_two_concurrent_replacements_one_is_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        pairs = [(old, await pending(cluster, cluster.join())) for old in cluster.nodes[:2]]
        requests = (cluster.client(old.address).replace_node(old.name, new.name, wait=False) for old, new in pairs)
        results = await asyncio.gather(*requests, return_exceptions=True)
        (rejected,) = (each for each in results if isinstance(each, ChangeRejected))
        (change,) = (each for each in results if each is not rejected)
        await cluster.client().wait_for_change(change, wait_timeout=WAIT_S)
        assert (len(cluster.admitted), len(cluster.pending)) == (3, 1)

    run(scenario)


@pytest.mark.deep
def test_an_interrupted_replacement_is_resumed_by_repeating_it_even_after_its_end() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, old = await ready(cluster), cluster.nodes[0]
        new = await pending(cluster, cluster.wipe(old))
        new.disk.slowness["snapshot"] = 1000.0
        with pytest.raises(ChangeIncomplete):
            await client.replace_node(old.name, wait_timeout=0.05, timeout=10)
        new.disk.slowness.clear()
        for _ in range(2):
            change = await cluster.client().replace_node(old.name, wait_timeout=WAIT_S)
            assert (change.changed, change.joining, change.leaving) == (False, [new.id], [old.id])
        assert voters(cluster) == only(*cluster.nodes)

    run(scenario)
