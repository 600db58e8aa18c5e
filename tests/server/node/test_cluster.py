"""The behavior that a client sees from complete simulated nodes, mostly without faults."""

import asyncio
from dataclasses import replace

import pytest

from ostraka.errors import InvalidRequest, OutcomeUnknown, Overloaded, TooLarge
from ostraka.v1.kv_pb2 import GetRequest, GetResponse, PutRequest, PutResponse
from ostraka_server.base.config import Store
from ostraka_server.routing.gateway.routing import FIRST_LAYOUT, LAYOUT_KEY, SYSTEM_GROUP, Layout, allot
from tests.simulation.stack.helpers.subprocess_digest import digest_in_subprocess
from tests.simulation.stack.simulator.cluster import LIMITS, ROUGH, Cluster, run
from tests.simulation.stack.workloads.background import Load
from tests.simulation.trace import Trace

pytestmark = pytest.mark.simulation


@pytest.mark.deep
def test_put_get_range_and_delete() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            assert (await client.put("a", "1")).revision == 2
            prev = (await client.put("a", "2", prev=True)).prev
            assert prev is not None
            assert (prev.value, prev.version) == (b"1", 1)
            await client.put("b", "3")
            assert [(kv.key, kv.value) async for kv in client.range()] == [(b"a", b"2"), (b"b", b"3")]
            assert await client.count(prefix="a") == 1
            assert (await client.delete("a")).deleted == 1
            assert await client.get("a") is None

    run(scenario)


@pytest.mark.deep
def test_a_range_of_many_pages_is_read_to_its_end() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for number in range(30):
                await client.put(f"{number:03}", bytes(4000))
            assert [int(kv.key) async for kv in client.range()] == list(range(30))

    run(scenario)


@pytest.mark.scaled
@pytest.mark.parametrize("node", [0, 1, 2])
def test_every_node_serves_every_request(node: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        gateway = cluster.nodes[node]
        apart = [other for other in cluster.nodes if other is not gateway]
        async with cluster.client(gateway.address) as client:
            # The client reaches no other node, so this node must forward every request.
            cluster.wires.isolate([client.number], [other.number for other in apart], 100.0)
            await client.put("k", "v")
            found = await client.get("k")
            assert found is not None
            assert found.value == b"v"
            assert (await client.delete("k")).deleted == 1

    run(scenario)


@pytest.mark.deep
def test_a_unary_call_is_equivalent_to_a_call_on_a_stream() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for node in cluster.nodes:
                put = PutRequest(key=b"k", value=node.name.encode())
                response = await client.wire.unary(node.address, "/ostraka.v1.KV/Put", put.SerializeToString(), 2.0)
                assert PutResponse.FromString(response).header.shard == 1
                get = GetRequest(key=b"k").SerializeToString()
                response = await client.wire.unary(node.address, "/ostraka.v1.KV/Get", get, 2.0)
                assert GetResponse.FromString(response).kv.value == node.name.encode()

    run(scenario)


@pytest.mark.deep
def test_serializable_reads_need_no_majority() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("k", "v")
            await cluster.until_caught_up()
            others = cluster.nodes[1:]
            for node in others:
                node.kill()
            found = await client.get("k", serializable=True)
            assert found is not None
            assert found.value == b"v"
            assert [kv.key async for kv in client.range(serializable=True)] == [b"k"]

    run(scenario)


@pytest.mark.deep
def test_invalid_requests_are_rejected_with_the_reason() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            with pytest.raises(InvalidRequest, match="key is empty"):
                await client.put("", "v")
            with pytest.raises(TooLarge, match="value_bytes_max"):
                await client.put("k", bytes(LIMITS.value_bytes_max + 1))

    run(scenario)


@pytest.mark.deep
def test_the_layout_is_published_where_clients_cannot_reach_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.until(lambda: all(each.machine.get(LAYOUT_KEY) for each in cluster.groups(SYSTEM_GROUP)), 5.0)
        await cluster.until_caught_up()
        for system in cluster.groups(SYSTEM_GROUP):
            row = system.machine.get(LAYOUT_KEY)
            assert row is not None
            assert Layout.decode(row.value) == allot(FIRST_LAYOUT, FIRST_LAYOUT)
            assert row.version <= 2, "written once in the format of all releases, and once with the next shard's number"
        async with cluster.client() as client:
            assert [kv async for kv in client.range()] == []

    run(scenario)


@pytest.mark.deep
def test_load_over_a_rough_network_is_linearizable() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.wires.frames.conditions = ROUGH
        load = Load(cluster, *(cluster.client(node.address) for node in cluster.nodes))
        async with load:
            await cluster.sleep(3.0)
        assert len(load.writes) > 100
        await load.check()

    run(scenario, seed=3)


@pytest.mark.deep
def test_five_nodes_stay_linearizable_when_two_are_lost() -> None:
    async def scenario(cluster: Cluster) -> None:
        load = Load(cluster)
        async with load:
            await cluster.sleep(1.0)
            for node in cluster.followers[:2]:
                node.kill(power_loss=True)
            await cluster.sleep(2.0)
        assert len(load.writes) > 50
        await load.check()

    run(scenario, size=5)


def test_a_single_node_keeps_its_data_through_a_power_loss() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("k", "v")
            cluster.nodes[0].kill(power_loss=True)
            cluster.nodes[0].start()
            found = await client.get("k")
            assert found is not None
            assert found.value == b"v"

    run(scenario, size=1)


@pytest.mark.deep
def test_a_slow_store_applies_backpressure_and_backlogs_stay_bounded() -> None:
    unflushed_max = 20

    async def scenario(cluster: Cluster) -> None:
        leader = cluster.must_lead
        load = Load(cluster, callers=12)
        largest = 0
        async with load:
            await cluster.sleep(1.0)
            fast = len(load.writes)
            for node in cluster.nodes:
                node.disk.slowness["store"] = 2000.0  # a flush takes a second
            for _ in range(60):
                await cluster.sleep(0.05)
                group = leader.up.group
                largest = max(largest, group.replica.decided_through - group.machine.applied_slot)
                assert group.machine.unflushed_entries <= unflushed_max
            slow = (len(load.writes) - fast) / 3
            assert cluster.leader is leader, "the leader slows down, but must not be deposed"
            assert 0 < slow < fast / 2
            assert largest <= leader.config.paxos.window_entries
            for node in cluster.nodes:
                node.disk.slowness.clear()
            before = len(load.writes)
            await cluster.until(lambda: len(load.writes) - before > fast / 2, 10.0)
        await load.check()

    run(scenario, store=Store(flush_interval_ms=100, unflushed_entries_max=unflushed_max))


@pytest.mark.deep
def test_calls_beyond_the_in_flight_limit_are_rejected_as_overloaded() -> None:
    async def scenario(cluster: Cluster) -> None:
        leader = cluster.must_lead
        async with cluster.client(leader.address) as client:
            await client.put("first", "v")
            for node in cluster.nodes:
                node.disk.sync_s = 0.5
            outcomes = await asyncio.gather(  # The option prevents batching.
                *(client.put(f"{i}", "v", prev=True, timeout=0.2) for i in range(50)), return_exceptions=True
            )
            assert any(isinstance(outcome, Overloaded) for outcome in outcomes)
            assert leader.up.gateway.in_flight <= 10
            await cluster.sleep(1.0)
            assert leader.up.gateway.in_flight == 0

    run(scenario, limits=replace(LIMITS, calls_in_flight_max=10))


async def eventful(cluster: Cluster) -> None:
    """Run a load over a lossy network while the leader loses power and restarts."""
    cluster.wires.frames.conditions = ROUGH
    load = Load(cluster)
    async with load:
        await cluster.sleep(0.3)
        leader = cluster.must_lead
        leader.kill(power_loss=True)
        await cluster.sleep(0.8)
        leader.start()
        await cluster.sleep(0.3)


def digest(seed: int) -> str:
    """Return the event hash of a run of `eventful`."""
    trace: Trace = run(eventful, seed=seed)
    return trace.digest


@pytest.mark.deep
def test_only_equal_seeds_produce_equal_runs() -> None:
    first = digest(1)
    assert digest(1) == first
    assert digest(2) != first


@pytest.mark.deep
def test_a_run_does_not_depend_on_the_string_hash_seed() -> None:
    assert digest_in_subprocess(__name__, 1, "4711") == digest(1)


@pytest.mark.deep
def test_a_timer_that_is_cancelled_while_it_waits_for_a_busy_process_is_not_called() -> None:
    async def scenario(cluster: Cluster) -> None:
        process, called = cluster.client().process, []
        process.busy_s, at = 0.01, process.clock.now() + 1
        process.clock.call_at(at, lambda: (called.append("first"), second.cancel()))
        second = process.clock.call_at(at, lambda: called.append("second"))
        await cluster.sleep(2)
        assert called == ["first"]

    run(scenario)


@pytest.mark.deep
def test_a_write_has_an_unknown_outcome_if_its_response_is_lost_and_its_session_is_evicted(monkeypatch) -> None:
    monkeypatch.setattr("ostraka_server.rules.machine.sessions.SESSIONS_MAX", 2)

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("a", "")
        call = client._core.caller.call

        async def lose_the_response(*arguments, **options):
            client._core.caller.call = call
            await call(*arguments, **options)
            for _ in range(2):
                await cluster.client().put("b", "")
            raise OutcomeUnknown("the connection broke")

        client._core.caller.call = lose_the_response
        with pytest.raises(OutcomeUnknown, match="evicted"):
            await client.put("z", "done")
        assert (await client.get("z")).value == b"done"

    run(scenario)
