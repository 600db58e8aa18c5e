"""etcd's Watch service on whole nodes."""

import asyncio
from dataclasses import replace

import pytest

from ostraka.errors import Status
from ostraka_server.api.etcd import watch, watch_events, watch_outbox
from ostraka_server.api.etcd.changes import ChangeReader
from ostraka_server.api.etcd.errors import Known
from ostraka_server.api.etcd.watch_outbox import WatchOutbox
from ostraka_server.base.config import Etcd, Placement
from ostraka_server.replica.calls.errors import no_read_index
from ostraka_server.routing.gateway.feeds import inbox
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.etcd_streams import Port, WatchStream, enabled
from tests.simulation.stack.helpers.lease_owners import secure
from tests.simulation.stack.helpers.placement import move, outsiders
from tests.simulation.stack.simulator.cluster import LIMITS, Cluster, SimulatedClient, run

pytestmark = pytest.mark.simulation

ALL = {"key": b"\0", "range_end": b"\0"}
NOPUT, NODELETE = etcd.WatchCreateRequest.NOPUT, etcd.WatchCreateRequest.NODELETE


async def start(cluster: Cluster, **options) -> tuple[SimulatedClient, WatchStream]:
    client = await enabled(cluster)
    return client, WatchStream(Port(cluster, cluster.nodes[0]), **options)


async def put(client: SimulatedClient, key: str, value: str = "", **options) -> int:
    return (await client.put(f"e/{key}", value, **options)).revision


@pytest.mark.deep
def test_ids_rejections_and_cancellation(monkeypatch):
    monkeypatch.setattr(watch, "WATCHES_PER_STREAM_MAX", 3)

    async def scenario(cluster: Cluster) -> None:
        client, stream = await start(cluster)
        assert (await stream.create(b"a", watch_id=1)).watch_id == 1
        for fields, reason in [
            ({"watch_id": 1}, "mvcc: duplicate watch ID provided on the WatchStream"),
            ({"range_end": b"a"}, "mvcc: watcher range is empty"),
            ({"start_revision": -1}, "etcdserver: mvcc: required revision has been compacted"),
            ({"watch_id": -1}, "is reserved"),
        ]:
            rejected = await stream.create(b"a", **fields)
            assert (rejected.watch_id, rejected.canceled) == (-1, True)
            assert reason in rejected.cancel_reason
        assert [(await stream.create(b"a")).watch_id for _ in range(3)] == [0, 2, -1]
        stream.send(cancel_request={"watch_id": 99})
        stream.send(cancel_request={"watch_id": 1})
        assert (await stream.cancellation(1)).cancel_reason == ""
        stream.half_close()
        revision = await put(client, "a")
        await stream.until(lambda: stream.revisions(0) == stream.revisions(2) == [revision])
        assert not stream.events(1)
        assert not stream.of(99)
        stream.task.cancel()
        await cluster.until(lambda: not any(host.up.gateway.watches for host in cluster.alive), 1.0)

    run(scenario)


@pytest.mark.deep
def test_events_have_leases_and_previous_values_and_respect_filters():
    async def scenario(cluster: Cluster) -> None:
        client, stream = await start(cluster)
        await stream.create(b"", range_end=b"\0", prev_kv=True)
        for filters in ([NOPUT], [NODELETE], [NOPUT, NODELETE]):
            await stream.create(b"a", filters=filters)
        port = Port(cluster, cluster.nodes[1])
        await port.call("LeaseGrant", ID=-7, TTL=60)
        await client.put("f", "outside the prefix")
        first = (await port.call("Put", key=b"a", value=b"1", lease=-7)).header.revision
        await port.call("Put", key=b"a", value=b"2", lease=-7)
        await port.call("LeaseRevoke", ID=-7)
        assert await stream.progress() == first + 2
        one = etcd.KeyValue(key=b"a", value=b"1", create_revision=first, mod_revision=first, version=1, lease=-7)
        two = etcd.KeyValue(key=b"a", value=b"2", create_revision=first, mod_revision=first + 1, version=2, lease=-7)
        deleted = etcd.Event(type=etcd.Event.DELETE, kv={"key": b"a", "mod_revision": first + 2}, prev_kv=two)
        assert stream.events(0) == [etcd.Event(kv=one), etcd.Event(kv=two, prev_kv=one), deleted]
        assert [stream.revisions(each) for each in (1, 2, 3)] == [[first + 2], [first, first + 1], []]
        assert not stream.events(1)[0].HasField("prev_kv")

    run(scenario)


@pytest.mark.deep
def test_start_revisions():
    async def scenario(cluster: Cluster) -> None:
        client, stream = await start(cluster)
        await stream.create(b"a", start_revision=1, watch_id=9)
        first, second, third = [await put(client, "a") for _ in range(3)]
        await Port(cluster, cluster.nodes[1]).call("Compact", revision=second)
        await cluster.until_caught_up()  # A follower serves the history until it has applied the compaction.
        for revision in (first, second, third + 1, 0, third + 3):
            created = await stream.create(b"a", start_revision=revision)
            assert (created.header.revision, created.canceled) == (third, False)
        compacted = await stream.cancellation(0)
        assert (compacted.compact_revision, compacted.cancel_reason, stream.events(0)) == (second, "", [])
        stream.send(progress_request={})
        later = [await put(client, "a")]
        await cluster.sleep(1.0)
        assert not stream.of(-1), "a client would resume the future watch too early"
        later += [await put(client, "a") for _ in range(2)]
        await stream.until(lambda: stream.of(-1) and stream.events(4))
        await stream.progress()
        assert [stream.revisions(each) for each in (1, 2, 3, 4)] == [[second, third, *later], later, later, later[2:]]
        assert stream.revisions(9) == [first, second, third, *later]

    run(scenario)


@pytest.mark.deep
def test_a_revision_is_divided_only_on_request_and_its_size_is_limited(monkeypatch):
    monkeypatch.setattr(watch_events, "FRAGMENT_BYTES_MAX", 25_000)

    async def scenario(cluster: Cluster) -> None:
        client = await enabled(cluster)
        node = cluster.nodes[0].up.node
        monkeypatch.setattr(node, "config", replace(node.config, etcd=Etcd(response_bytes_max=150_000)))
        stream = WatchStream(Port(cluster, cluster.nodes[0]))
        for number in range(20):
            await put(client, f"{number:02}", "x" * 10_000)
        for fragment in (False, True, True):
            await stream.create(b"0", range_end=b"1", prev_kv=True, fragment=fragment)
        await stream.create(**ALL, prev_kv=True)
        await Port(cluster, cluster.nodes[1]).call("DeleteRange", **ALL)
        await stream.progress()
        assert [(len(each.events), each.fragment) for each in stream.of(0)[1:]] == [(10, False)]
        assert [(len(each.events), each.fragment) for each in stream.of(1)[1:]] == [*[(2, True)] * 4, (2, False)]
        first = stream.responses.index(stream.of(1)[1])
        assert stream.responses[first : first + 5] == stream.of(1)[1:], "clients join only adjacent fragments"
        assert stream.events(0) == stream.events(1) == stream.events(2)
        assert "etcd.response_bytes_max" in (await stream.cancellation(3)).cancel_reason
        assert not stream.events(3)

    run(scenario)


@pytest.mark.deep
def test_only_idle_watches_that_request_it_are_notified_of_progress(monkeypatch):
    async def scenario(cluster: Cluster) -> None:
        client = await enabled(cluster)
        node = cluster.nodes[0].up.node
        monkeypatch.setattr(node, "config", replace(node.config, etcd=Etcd(progress_notify_ms=1000)))
        stream = WatchStream(Port(cluster, cluster.nodes[0]))
        await stream.create(b"idle", progress_notify=True)
        await stream.create(b"busy", progress_notify=True)
        await stream.create(b"idle")
        await stream.create(b"idle", progress_notify=True, start_revision=1000)
        for _ in range(10):
            revision = await put(client, "busy")
            await cluster.sleep(0.3)
        assert all(each.events for each in stream.of(1)[1:])
        await stream.until(lambda: stream.of(0)[-1].header.revision == revision, 1.5)
        assert 3 <= len(stream.of(0)[1:]) <= 5
        assert len(stream.of(2)) == len(stream.of(3)) == 1

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("has_replica", [True, False])
def test_events_and_progress_are_exact_through_leader_kills_moves_and_compactions(has_replica):
    async def scenario(cluster: Cluster) -> None:
        client = await enabled(cluster)
        shard = (await client.etcd_status()).shard
        followers = [host for host in cluster.voters(shard) if host is not cluster.leader_of(shard)]
        host = followers[0] if has_replica else outsiders(cluster, shard)[0]
        stream, written = WatchStream(Port(cluster, host)), {b"a": list[int](), b"b": [], b"idle": []}
        for key in written:
            await stream.create(key)

        async def write(key: bytes) -> None:
            while not stop.is_set():
                written[key].append(await put(client, key.decode()))
                await cluster.sleep(0.03)

        async def check_progress() -> None:
            for _ in range(5):
                acknowledged = max(written[b"a"] + written[b"b"], default=0)
                assert await stream.progress() >= acknowledged

        await put(client, "other")  # This opens the session in which the client retries its writes.
        stop = asyncio.Event()
        writers = asyncio.gather(write(b"a"), write(b"b"))
        await check_progress()
        (leader := cluster.leader_of(shard)).kill()
        await check_progress()
        leader.start()
        await cluster.until_serves(leader)
        await Port(cluster, host).call("Compact", revision=await stream.progress())
        await check_progress()
        await move(cluster, client, shard, followers[0], outsiders(cluster, shard)[-1])
        await check_progress()
        stop.set()
        await writers
        await stream.progress()
        assert [stream.revisions(each) for each in range(3)] == list(written.values())
        delivered = list[int]()
        for response in stream.responses:
            delivered += [event.kv.mod_revision for event in response.events]
            if response.watch_id == -1:
                due = [each for each in written[b"a"] + written[b"b"] if each <= response.header.revision]
                assert sorted(delivered) == sorted(due)

    run(scenario, size=4, placement=Placement(replicas=3))


@pytest.mark.deep
def test_compaction_to_the_current_revision_cancels_no_watch_that_is_caught_up():
    async def scenario(cluster: Cluster) -> None:
        client, stream = await start(cluster)
        await stream.create(b"idle")
        await stream.create(b"a", prev_kv=True)
        port = Port(cluster, cluster.nodes[1])
        for _ in range(5):
            await port.call("Compact", revision=max(await asyncio.gather(*(put(client, "a") for _ in range(4)))))
        await put(client, "idle")
        await stream.progress()
        assert (len(stream.events(0)), len(stream.events(1))) == (1, 20)
        assert all(event.HasField("prev_kv") for event in stream.events(1)[1:])

    run(scenario)


@pytest.mark.deep
def test_a_watch_that_starts_now_survives_a_compaction_before_its_first_request(monkeypatch):
    async def scenario(cluster: Cluster) -> None:
        client, stream = await start(cluster)
        await stream.create(b"other")
        port, send, compacted = Port(cluster, cluster.nodes[0]), ChangeReader.changes, asyncio.Event()

        async def delayed(self, request):
            await compacted.wait()
            return await send(self, request)

        await cluster.sleep(0.1)
        monkeypatch.setattr(ChangeReader, "changes", delayed)
        await stream.create(b"a")
        revisions = [await put(client, "a") for _ in range(2)]
        await port.call("Compact", revision=revisions[-1])
        await port.call("Range", key=b"a")
        compacted.set()
        await stream.progress()
        assert stream.revisions(1) == revisions

    run(scenario)


@pytest.mark.deep
def test_no_watch_passes_the_revision_of_a_progress_request_that_waits_for_another(monkeypatch):
    async def scenario(cluster: Cluster) -> None:
        client, stream = await start(cluster)
        send, released = ChangeReader.changes, asyncio.Event()

        async def delayed(self, request):
            if request.key == b"e/slow":
                await released.wait()
            return await send(self, request)

        monkeypatch.setattr(ChangeReader, "changes", delayed)
        await stream.create(b"slow")
        await stream.create(b"fast")
        before = await put(client, "slow")
        stream.send(progress_request={})
        await cluster.sleep(0.5)
        after = await put(client, "fast")
        await cluster.sleep(0.5)
        released.set()
        await stream.until(lambda: stream.events(1))
        order = [(each.watch_id, each.header.revision) for each in stream.responses[2:]]
        assert order == [(0, before), (-1, before), (1, after)]

    run(scenario)


@pytest.mark.deep
def test_a_slow_reader_costs_bounded_memory_and_misses_nothing(monkeypatch):
    monkeypatch.setattr(watch_outbox, "QUEUED_BYTES_MAX", 20_000)
    monkeypatch.setattr(inbox, "HELD_BYTES_MAX", 20_000)
    sizes, add = [], WatchOutbox.add
    monkeypatch.setattr(WatchOutbox, "add", lambda self, *what: (add(self, *what), sizes.append(self._size_bytes)))

    async def scenario(cluster: Cluster) -> None:
        client, stream = await start(cluster)
        for _ in range(10):
            await stream.create(b"a")
        stream.is_reading.clear()
        revisions = [await put(client, "a", "x" * 5000) for _ in range(20)]
        stream.send(progress_request={})
        await cluster.sleep(1.0)
        assert not any(each._subscriptions for each in cluster.nodes[0].up.gateway.feeds.running.values())
        stream.is_reading.set()
        await stream.until(lambda: stream.of(-1))
        assert [stream.revisions(each) for each in range(10)] == [revisions] * 10
        assert 20_000 <= max(sizes) <= 20_000 + 2 * LIMITS.range_response_bytes_max

    run(scenario)


@pytest.mark.deep
def test_a_watch_beyond_the_limit_of_the_node_is_cancelled():
    async def scenario(cluster: Cluster) -> None:
        client, stream = await start(cluster)
        await stream.create(b"a")
        await stream.create(b"b")
        assert "etcdserver: too many requests" in (await stream.cancellation(1)).cancel_reason
        revision = await put(client, "a")
        await stream.until(lambda: stream.revisions(0) == [revision])

    run(scenario, limits=replace(LIMITS, watches_max=1))


@pytest.mark.deep
def test_a_denial_cancels_only_its_watch_and_withholds_queued_events():
    denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"

    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        admin, token = await secure(cluster)
        for key in "abc":
            await admin.access.grant("shop", "read", f"e/{key}")
        stream = WatchStream(Port(cluster, cluster.nodes[0], token))
        assert (await stream.create(b"a", range_end=b"\0")).cancel_reason == denied
        for key in (b"a", b"b", b"c"):
            await stream.create(key)
        stream.is_reading.clear()
        await put(admin, "a")
        await stream.until(lambda: stream.events(0))
        await admin.put_many({"e/a": "", "e/b": ""})
        await cluster.sleep(0.5)
        for key in "bc":
            await admin.access.revoke("shop", "read", f"e/{key}")
        stream.is_reading.set()
        await put(admin, "a")
        await stream.until(lambda: len(stream.events(0)) == 3)
        for watch_id in (1, 2):
            assert [(each.cancel_reason, len(each.events)) for each in stream.of(watch_id)[1:]] == [(denied, 0)]

    run(scenario)


@pytest.mark.deep
def test_only_streams_that_require_a_leader_end_without_one():
    async def scenario(cluster: Cluster) -> None:
        client, patient = await start(cluster)
        strict, empty = (WatchStream(Port(cluster, cluster.nodes[0]), requires_leader=True) for _ in range(2))
        await patient.create(b"a")
        await strict.create(b"a")
        for host in cluster.nodes[1:]:
            host.kill()
        await cluster.until(lambda: strict.task.done() and empty.task.done(), 10.0)
        assert strict.error.message == empty.error.message == Known.NO_LEADER.message
        cluster.nodes[1].start()
        revision = await put(client, "a")
        await patient.until(lambda: patient.revisions(0) == [revision])
        stopping = asyncio.ensure_future(cluster.nodes[0].stop())
        await patient.until(lambda: patient.error)
        assert patient.error.message == Known.STOPPED.message
        await stopping

    run(scenario)


@pytest.mark.deep
def test_a_node_that_restarts_or_lags_does_not_report_that_there_is_no_leader(monkeypatch):
    """etcd's Go client abandons its watches after that error, and resumes them after any other UNAVAILABLE."""

    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        admin, _ = await secure(cluster)
        token, revision = (await admin.access.create_token("root")).token, await put(admin, "a")
        (host := cluster.nodes[0]).kill()
        host.start()
        port, deadline = Port(cluster, host, token), cluster.now + 10.0
        while True:
            stream = WatchStream(port, requires_leader=True)
            stream.send(create_request={"key": b"a", "start_revision": revision})
            await cluster.until(lambda stream=stream: bool(stream.error or stream.events(0)), 10.0)
            if stream.error is None:
                break
            assert (stream.error.code, cluster.now < deadline) == (Status.UNAVAILABLE, True)
            assert stream.error.message != Known.NO_LEADER.message
            assert not any(each.canceled for each in stream.responses)
        monkeypatch.setattr(host.up.gateway, "submit", lambda _, __, on_reply, **___: on_reply(no_read_index(1)))
        stream.send(progress_request={})
        await stream.until(lambda: stream.error)
        assert stream.error.message == Known.TIMED_OUT.message

    run(scenario)
