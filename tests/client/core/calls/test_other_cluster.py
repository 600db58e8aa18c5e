"""A client stays with the cluster that it first reached, unless it may follow one that replaces it."""

import asyncio
from unittest.mock import patch

import pytest

from ostraka import errors
from ostraka._transport import TransportError
from ostraka.errors import Status, to_wire
from ostraka.v1.common_pb2 import NOT_READY
from ostraka.v1.exchange_pb2 import Command
from tests.client.core.calls.networks import Network
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.replies import silent


def test_another_cluster_at_advertised_addresses_gets_no_call(caplog: pytest.LogCaptureFixture) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        network = Network(clock)
        network.own.aliases["tunnel:1"] = "a1:1"
        async with await network.client("tunnel:1") as client:
            network.take_over("n1", "n2", "n3")
            await turns()
            for call in (client.get("k"), client.put("k", "v"), client.members(), client.transfer_leader(1, "n2")):
                with pytest.raises(errors.ConnectionLost, match="belongs to another cluster"):
                    await call
            network.own.named("n1").up = True
            await client.put("k", "v", timeout=15)
        assert network.other_is_untouched
        assert b"k" in network.own.data

    check()
    assert sum(text.startswith("cannot use a1:1: the node belongs to another") for text in caplog.messages) == 1


@pytest.mark.parametrize("endpoints", [("a1:1",), ("a1:1", "a2:1", "a3:1")])
def test_a_client_stays_while_a_node_of_its_cluster_responds(endpoints: tuple[str, ...]) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        network = Network(clock)
        async with await network.client(*endpoints) as client:
            network.take_over("n1", "n2")
            network.own.leader = "n3"
            for _ in range(30):
                await client.put("k", "v")
                assert await client.get("first")
                await clock.sleep(1.0)
        assert network.other_is_untouched

    check()


@virtual_time
async def test_one_wrong_endpoint_does_not_capture_a_client_during_an_outage(clock: VirtualClock) -> None:
    network = Network(clock)
    async with await network.client("a1:1", "a2:1") as client:
        network.take_over("n2")
        for node in network.own.nodes:
            node.die()
        await turns()
        with pytest.raises(errors.ConnectionLost):
            await client.put("k", "v", timeout=30)
    assert network.other_is_untouched


@virtual_time
async def test_a_client_waits_for_its_cluster_while_an_empty_one_has_its_endpoints(clock: VirtualClock) -> None:
    network = Network(clock)
    async with await network.client("a1:1", "a2:1", "a3:1") as client:
        network.take_over("n1", "n2", "n3")
        await turns()
        both_ids = f"{network.other.id:016x} instead of {network.own.id:016x}"
        for call in (client.get("first"), client.put("first", "again", if_absent=True, timeout=60)):
            with pytest.raises(errors.ConnectionLost, match=both_ids):
                await call

        network.taken.clear()
        for node in network.own.nodes:
            node.up = True
        assert await client.get("first", timeout=15)
    assert network.other_is_untouched


@virtual_time
async def test_the_denial_of_another_cluster_is_an_outage(clock: VirtualClock) -> None:
    network = Network(clock)
    async with await network.client("a1:1") as client:
        denial = to_wire(Status.UNAUTHENTICATED, "the token is unknown")
        denial.detail.cluster = network.other.id
        network.take_over("n1", "n2", "n3")
        network.shards_error = TransportError(denial)
        with pytest.raises(errors.ConnectionLost, match="another cluster"):
            await client.get("first")


@virtual_time
async def test_the_core_of_a_forked_process_expects_the_cluster_of_its_parent(clock: VirtualClock) -> None:
    network = Network(clock)
    async with await network.client("a1:1") as client:
        parent = client._core
        with patch.object(parent.caller, "disown"), patch("ostraka._util.process.retain"):
            child = parent.after_fork()
        network.take_over("n1", "n2", "n3")
        with pytest.raises(errors.ConnectionLost, match="belongs to another cluster"):
            await child.query(Command(get={"key": b"first"}), b"first")
        await child.close()
    assert network.other_is_untouched


def test_a_client_follows_a_recreated_cluster_on_request(caplog: pytest.LogCaptureFixture) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        network = Network(clock)
        async with await network.client("a1:1", follow_new_cluster=True) as client:
            seen = client._core.caller.router.seen
            seen.highest = 1 << 60
            network.own.named("n1").behaviour = silent
            in_flight = asyncio.create_task(client.put("old", "v"))
            await turns()
            network.take_over("n1", "n2", "n3")
            with pytest.raises(errors.OutcomeUnknown):
                await in_flight
            await client.put("new", "v")
            assert await client.get("first") is None
            assert seen.highest == 0, "no shard of the new cluster could confirm the old time"
        assert set(network.other.data) == {b"new"}

    check()
    assert sum("has replaced cluster" in text for text in caplog.messages) == 1


@virtual_time
async def test_a_node_that_has_no_cluster_id_yet_gets_no_call(clock: VirtualClock) -> None:
    network = Network(clock)
    network.own.aliases["tunnel:1"] = "a1:1"
    async with await network.client("tunnel:1") as client:
        network.take_over("n1", "n2", "n3")
        network.shards_error = TransportError(to_wire(Status.UNAVAILABLE, "being formed", reason=NOT_READY))
        await turns()
        with pytest.raises(errors.Retryable):
            await client.put("k", "v")
    assert network.other_is_untouched


@virtual_time
async def test_status_reports_on_any_node_that_the_user_names(clock: VirtualClock) -> None:
    network = Network(clock)
    async with await network.client("a1:1") as client:
        network.take_over("n3")
        assert (await client.status("a3:1")).header.cluster == network.other.id
