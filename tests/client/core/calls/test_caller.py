"""Retries and errors of client calls when nodes fail."""

import asyncio
from functools import partial

import pytest

from ostraka import errors
from ostraka._core.calls.discovery import REFRESH_INTERVAL_S, REFRESH_PAUSE_S
from ostraka._transport.connection import CONNECT_TIMEOUT_S
from ostraka.aio import Client
from ostraka.errors import Status
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import Reply
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.replies import failing, silent


async def connected_client(cluster: FakeCluster, clock: VirtualClock, *endpoints: str) -> Client:
    """Return a client that has made a call and then discovered the cluster."""
    client = client_of(cluster, clock, *endpoints)
    await client.put("first", "")
    await turns()
    return client


def keys(cluster: FakeCluster, node: str) -> list[bytes]:
    return [call.command.put.key for call in cluster.named(node).calls if call.command.HasField("put")]


@virtual_time
async def test_a_hundred_puts_need_few_frames(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        await asyncio.gather(*(client.put(f"k{i}", "v") for i in range(100)))
        assert len(cluster.data) == 101
        assert len(cluster.named("n1").frames) == 3  # The first frame registered the client.


@virtual_time
async def test_the_leader_is_found_from_one_endpoint(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock, "a2:1") as client:
        await client.put("k", "v")
    assert not cluster.named("n2").greetings, "the client had already fetched the layout from n2"
    assert (keys(cluster, "n2"), keys(cluster, "n1")) == ([], [b"first", b"k"])
    assert cluster.refreshes == 1


@virtual_time
async def test_the_seed_may_die_once_the_others_are_known(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        cluster.leader = "n2"
        cluster.named("n1").die()
        await turns()
        await client.put("k", "v", timeout=1.0)
        assert await client.get("k")


@virtual_time
async def test_a_dead_seed_is_skipped(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    cluster.leader = "n3"
    cluster.named("n1").up = False
    cluster.named("n2").up = False
    async with client_of(cluster, clock, "a1:1", "a2:1", "a3:1") as client:
        await client.put("k", "v")
    assert clock.now() < 0.5


@virtual_time
async def test_a_new_leader_is_learned_from_forwarded_responses(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        cluster.leader = "n3"
        await client.put("forwarded", "v")
        await client.put("direct", "v")
    assert keys(cluster, "n1") == [b"first", b"forwarded"]
    assert keys(cluster, "n3") == [b"direct"]
    assert clock.now() == 0.0


@virtual_time
async def test_a_hint_is_followed_without_delay(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        cluster.leader = "n2"
        cluster.named("n1").behaviour = cluster.named("n1").hint
        await client.put("k", "v")
        assert keys(cluster, "n2") == [b"k"]
        assert clock.now() == 0.0


@virtual_time
async def test_a_leader_only_others_can_reach_is_reached_through_them(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        unreachable = cluster.named("n1")
        unreachable.address = "elsewhere:1"
        for stream in unreachable.streams:
            stream.break_off()
        await turns()
        for i in range(20):
            await client.put(f"k{i}", "v", timeout=2.0)
    assert len(keys(cluster, "n2")) + len(keys(cluster, "n3")) == 20


@virtual_time
async def test_calls_wait_for_an_election(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        cluster.leader = None
        waiting = [asyncio.create_task(client.put(f"k{i}", "v")) for i in range(10)]
        await clock.sleep(1.5)
        cluster.leader = "n2"
        await asyncio.gather(*waiting)
        assert clock.now() < 2.0
    assert len(cluster.data) == 11


@virtual_time
async def test_calls_in_flight_on_a_broken_stream_are_retried_on_another_node(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        node = cluster.named("n1")
        node.behaviour = silent
        write = asyncio.create_task(client.put("k", "v"))
        reads = []
        for _ in cluster.nodes:  # Reads go to each node in turn.
            reads.append(asyncio.create_task(client.get("k")))
            await turns()
        assert [call.command.WhichOneof("request") for call in node.calls[-2:]] == ["put", "get"]
        assert sum(read.done() for read in reads) == 2
        node.behaviour = None
        cluster.leader = "n2"
        node.die()
        assert (await write).revision == 3
        assert (await asyncio.gather(*reads)).count(None) >= 2
    sent = [call.command for node in cluster.nodes for call in node.calls if call.command.put.key == b"k"]
    assert len(sent) == 2 and sent[0] == sent[1]


@virtual_time
async def test_a_write_never_sent_is_tried_elsewhere(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        node = cluster.named("n1")
        node.streams[0].pause = asyncio.Event()
        node.behaviour = silent
        sent = asyncio.create_task(client.put("sent", "v"))
        await turns()
        queued = asyncio.create_task(client.put("queued", "v"))
        await turns()
        cluster.leader = "n2"
        node.die()
        await queued
        await sent
    assert set(cluster.data) == {b"first", b"queued", b"sent"}
    assert keys(cluster, "n1") == [b"first", b"sent"]


@virtual_time
async def test_a_write_that_was_definitely_not_applied_is_retried(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    node = cluster.named("n1")
    failures = iter([failing(Status.UNAVAILABLE, pb.NO_LEADER)] * 3)
    node.behaviour = lambda call: next(failures, node.serve)(call)
    async with client_of(cluster, clock) as client:
        await client.put("k", "v")
    assert len(node.calls) == 4


@virtual_time
async def test_the_retry_delay_of_an_overloaded_server_is_respected(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    busy = failing(Status.RESOURCE_EXHAUSTED, pb.OVERLOADED, retry_after_ms=400)
    cluster.named("n1").behaviour = busy
    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.Overloaded, match=r"tried [34] times in 1\.5 s") as caught:
            await client.put("k", "v", timeout=1.5)
    assert caught.value.retry_after == 0.4
    assert len(cluster.named("n1").calls) in (3, 4)  # Each pause is 0.4 s plus up to 50 % jitter.


@virtual_time
async def test_a_rejection_is_not_retried(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    cluster.named("n1").behaviour = failing(Status.INVALID_ARGUMENT, pb.INVALID)
    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.InvalidRequest, match=r"as scripted \(a1:1\)"):
            await client.get("")
    assert len(cluster.named("n1").calls) == 1


@pytest.mark.deep
@pytest.mark.parametrize("state", ["refusing", "hanging", "silent", "leaderless"])
def test_a_deadline_ends_the_call_whatever_the_nodes_do(state: str) -> None:
    @virtual_time
    async def in_this_state(clock: VirtualClock) -> None:
        cluster = FakeCluster()
        for node in cluster.nodes:
            node.up = state != "refusing"
            node.hangs = state == "hanging"
            node.behaviour = silent if state == "silent" else None
        cluster.leader = None
        async with client_of(cluster, clock, "a1:1", "a2:1") as client:
            for call in (client.get("k"), client.put("k", "v"), client.delete("k"), client.count()):
                began = clock.now()
                with pytest.raises((errors.Retryable, errors.OutcomeUnknown)):
                    await call
                assert clock.now() - began <= 5.0 + 0.01
                assert clock.now() - began >= 4.7  # The call did not end early either.

    in_this_state()


@virtual_time
async def test_a_timeout_raises_the_error_of_the_failed_attempts(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    cluster.leader = None
    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.NoLeader, match=r"tried \d+ times in 1 s") as raised:
            await client.put("k", "v", timeout=1.0)
        assert isinstance(raised.value, errors.DeadlineExceeded)  # Programs of earlier releases catch this.
        for node in cluster.nodes:
            node.die()
        with pytest.raises(errors.ConnectionLost):
            await client.put("k", "v", timeout=1.0)


def test_an_unreachable_cluster_is_logged_promptly_and_once(caplog: pytest.LogCaptureFixture) -> None:
    @virtual_time
    async def main(clock: VirtualClock) -> None:
        cluster = FakeCluster()
        for node in cluster.nodes:
            node.up = False
        async with client_of(cluster, clock, "a1:1", "a2:1") as client:
            call = asyncio.create_task(client.get("k", timeout=3.0))
            await clock.sleep(0.9)
            assert caplog.messages == []
            await clock.sleep(0.4)
            assert len(caplog.messages) == 1
            with pytest.raises(errors.ConnectionLost, match=r"tried \d+ times in 3 s") as caught:
                await call
            for text in (caplog.messages[0], str(caught.value)):
                assert "a1:1 (connection refused)" in text
                assert "a2:1 (connection refused)" in text
                assert "`ostraka dev` starts" in text
            with pytest.raises(errors.ConnectionLost):
                await client.get("k", timeout=3.0)
            assert len(caplog.messages) == 1
            cluster.named("n1").up = True
            await client.get("k", timeout=15.0)
            cluster.named("n1").die()
            with pytest.raises(errors.ConnectionLost):
                await client.get("k", timeout=30.0)
            assert len(caplog.messages) == 2

    main()


@virtual_time
async def test_a_timeout_during_an_attempt_raises_the_previous_error(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    cluster.leader = None
    node = cluster.named("n1")
    async with client_of(cluster, clock) as client:
        call = asyncio.create_task(client.get("k", timeout=1.0))
        await turns()
        node.behaviour = silent
        with pytest.raises(errors.NoLeader, match=r"tried 2 times in 1 s"):
            await call


@virtual_time
async def test_no_response_is_a_timeout_for_a_read_and_an_unknown_outcome_for_a_write(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    cluster.named("n1").behaviour = silent
    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.DeadlineExceeded):
            await client.get("k")
        with pytest.raises(errors.OutcomeUnknown):
            await client.put("k", "v")


@virtual_time
async def test_a_hung_node_costs_one_connect_timeout(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    cluster.named("n1").hangs = True
    async with client_of(cluster, clock, "a1:1", "a2:1", "a3:1") as client:
        cluster.leader = "n2"
        await asyncio.gather(*(client.put(f"k{i}", "v") for i in range(30)))
    assert clock.now() < CONNECT_TIMEOUT_S + 0.1


@virtual_time
async def test_a_cancelled_call_is_withdrawn_from_the_node(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    node = cluster.named("n1")
    node.behaviour = silent
    async with client_of(cluster, clock) as client:
        call = asyncio.create_task(client.put("k", "v"))
        await turns(20)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        await turns()
        assert node.cancelled == [node.calls[0].id]


@virtual_time
async def test_closing_ends_the_calls_in_flight(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    cluster.named("n1").behaviour = silent
    client = client_of(cluster, clock)
    write, read = asyncio.create_task(client.put("k", "v")), asyncio.create_task(client.get("k"))
    await turns(20)
    await client.close()
    with pytest.raises(errors.OutcomeUnknown):
        await write
    with pytest.raises(errors.ClientClosed):
        await read
    for late in (client.get("k"), client.members(), client.status("a1:1")):
        with pytest.raises(errors.ClientClosed):
            await late
    await client.close()
    assert cluster.closed
    assert clock.now() == 0.0


@virtual_time
async def test_closing_ends_calls_that_wait_between_attempts(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    cluster.leader = None
    client = client_of(cluster, clock)
    call = asyncio.create_task(client.put("k", "v"))
    await clock.sleep(1.0)
    await client.close()
    with pytest.raises(errors.ClientClosed):
        await call
    assert clock.now() < 1.5


@virtual_time
async def test_calls_that_succeed_add_nothing_to_the_periodic_refresh(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        await clock.sleep(6.5 * REFRESH_INTERVAL_S)
        await client.put("k", "v")
        assert cluster.refreshes == 7
        cluster.refreshes = 1
        cluster.leader = None
        with pytest.raises(errors.NoLeader):
            await client.put("k", "v", timeout=2.0)
        assert cluster.refreshes <= 1 + 2.0 / REFRESH_PAUSE_S + 1


@virtual_time
async def test_a_refresh_that_becomes_due_during_the_pause_follows_it_without_another_call(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with await connected_client(cluster, clock) as client:
        assert client._core.caller.key_in(99) is None
        await clock.sleep(REFRESH_PAUSE_S / 2)
        assert cluster.refreshes == 1
        await clock.sleep(10 * REFRESH_PAUSE_S)
        assert cluster.refreshes == 2


@virtual_time
async def test_a_reply_without_a_result_is_a_fault(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    cluster.named("n1").behaviour = lambda call: Reply()
    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.ServerFault):
            await client.get("k")


@pytest.mark.parametrize("timeout", [1.0, 1.1, 1.2, 1.3, 1.4])
@virtual_time
async def test_a_rejected_write_is_not_retried_too_late_for_a_response(clock, timeout):
    cluster = FakeCluster()

    def reject_after_a_round_trip(node, call):
        reply = failing(Status.UNAVAILABLE, pb.NOT_READY)(call)
        reply.id = call.id
        clock.call_at(clock.now() + 0.1, partial(node.streams[-1].deliver, reply))

    async with await connected_client(cluster, clock) as client:
        for node in map(cluster.named, ("n1", "n2", "n3")):
            node.behaviour = partial(reject_after_a_round_trip, node)
        with pytest.raises(errors.NodeNotReady):
            await client.put("k", "v", timeout=timeout)
        assert clock.now() > timeout / 2
