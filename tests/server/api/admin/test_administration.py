"""Administration RPCs report their outcome truthfully: done, definitely not done, or unknown."""

from unittest.mock import Mock

import pytest

from ostraka.errors import DeadlineExceeded, OutcomeUnknown
from ostraka_server.api.admin import access, restore
from ostraka_server.replica.calls.errors import RequestFailed, as_reply, loading
from ostraka_server.rules.paxos.messages import TakeOver
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


@pytest.mark.scaled
@pytest.mark.parametrize("is_forwarded", [False, True])
def test_a_transfer_to_a_node_that_is_down_definitely_fails(is_forwarded):
    async def scenario(cluster: Cluster) -> None:
        leader, (down, other) = cluster.must_lead, cluster.followers
        client = cluster.client()
        await client.put("key", "before")
        down.kill()
        client._core.caller._pick = lambda key, now: (other if is_forwarded else leader).address
        began = cluster.now
        with pytest.raises(DeadlineExceeded, match="was abandoned"):
            await client.transfer_leader(1, down.name)
        assert cluster.now - began < 2.0, "one attempt was made, because each attempt pauses writes"
        down.start()
        await cluster.sleep(3.0)
        assert cluster.leader is leader

    run(scenario)


@pytest.mark.deep
def test_a_transfer_that_may_still_succeed_has_an_unknown_outcome():
    async def scenario(cluster: Cluster) -> None:
        target = cluster.followers[0]
        receive = target.up.group.stepper.receive
        target.up.group.stepper.receive = lambda sender, message, size=0: (
            None if isinstance(message, TakeOver) else receive(sender, message, size)
        )
        with pytest.raises(OutcomeUnknown, match="still may") as raised:
            await cluster.client().transfer_leader(1, target.name, timeout=3.0)
        assert "server fault" not in str(raised.value)

    run(scenario)


@pytest.mark.deep
def test_a_transfer_waits_for_the_one_in_progress():
    async def scenario(cluster: Cluster) -> None:
        down, target = cluster.followers
        client = cluster.client()
        await client.put("key", "value")
        down.kill()
        assert cluster.must_lead.up.group.transfer(_replica_on(cluster, down.name))
        await client.transfer_leader(1, target.name)
        assert target.up.group.leads

    run(scenario)


def _replica_on(cluster: Cluster, node: str) -> int:
    return next(replica for replica, name in cluster.must_lead.up.group.voters.items() if name == node)


@pytest.mark.deep
def test_a_split_is_not_mistaken_for_an_earlier_one_that_timed_out():
    async def scenario(cluster: Cluster) -> None:
        client, leader = cluster.client(), cluster.must_lead
        await client.finish_upgrade()
        await cluster.sleep(2.0)
        splitter, process = leader.up.serving.control.splitter, leader.process
        cluster.cut_off([leader], 0.6)  # Too short for an election.
        first = await process.start(as_reply(splitter.split(1, b"m", process.clock.now() + 0.3)))
        assert not first.error.detail.surely_not_done
        second = await process.start(as_reply(splitter.split(1, b"f", process.clock.now() + 5.0)))
        assert [child.start for child in leader.up.group.machine.key_range.children] == [b"m"]
        assert second != b"f"
        assert second.error.detail.surely_not_done

    run(scenario)


@pytest.mark.parametrize("route", [access.route_change, access.route_accounts, restore.route_settings])
def test_a_node_that_does_not_serve_routes_no_change_of_the_access_policy(route):
    rpc = Mock()
    rpc.node.gateway.rejection = loading()
    with pytest.raises(RequestFailed) as raised:
        route(rpc)
    assert raised.value.reply == loading()
