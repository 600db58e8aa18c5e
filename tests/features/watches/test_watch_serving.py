"""How the nodes of a simulated cluster serve `changes` requests and the Watch RPC."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from ostraka.txn import Put
from ostraka.v1.common_pb2 import COMPACTED, NO_LEADER, OVERLOADED, SHUTTING_DOWN, Position
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.watch_pb2 import ChangesRequest, Event
from ostraka_server.node.metric_definitions import OF_GATEWAY, OF_GROUP
from ostraka_server.replica.shard.watches.watches import STALE_S, UNWATCHED_S, WAIT_S_MAX
from ostraka_server.routing.gateway.routing import SHARDS_MAX
from ostraka_server.routing.peers.links import REPORT_EXPIRY_S
from tests.features.watches.watch_streams import ALL, Code, Stream
from tests.simulation.stack.helpers.membership import pending, ready
from tests.simulation.stack.simulator.cluster import LIMITS, Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation


class Poll:
    """A `changes` request that is sent to a node's gateway in the way that the SDK sends it."""

    def __init__(self, cluster: Cluster, host: Host, after: int, key: bytes = b"key", **fields) -> None:
        self._cluster, self._sent_at = cluster, cluster.now
        self.replies: list[Reply] = []
        self.waited_s = 0.0
        command = Command(changes=ChangesRequest(key=key, after=after, **fields)).SerializeToString()
        self.call = host.process.call(host.up.gateway.submit, command, 40_000, self._receive, prefers_other_node=True)

    async def reply(self, within_s: float = 1.0) -> Reply:
        await self._cluster.until(lambda: bool(self.replies), within_s)
        return self.replies[0]

    async def values(self, within_s: float = 1.0) -> list[bytes]:
        reply = await self.reply(within_s)
        assert reply.HasField("changes"), reply
        return [event.kv.value for event in reply.changes.events]

    def _receive(self, reply: Reply) -> None:
        self.replies.append(reply)
        self.waited_s = self._cluster.now - self._sent_at


def metric(host: Host, name: str) -> float:
    """Return the value of a metric of a node's gateway or of its first shard."""
    sources = (OF_GATEWAY, host.up.gateway), (OF_GROUP, host.up.group)
    return next(each.read(source) for metrics, source in sources for each in metrics if each.name == name)


async def add_outsider(cluster: Cluster) -> Host:
    """Add a fourth node, which has no replica of the shard."""
    client = await ready(cluster)
    host = await pending(cluster, cluster.join())
    await client.add_node(host.name, wait_timeout=20)
    await cluster.until(lambda: host.serves, 5.0)
    await cluster.client_through(host).get("key")
    assert host not in cluster.voters(1)
    return host


# The changes command


@pytest.mark.deep
@pytest.mark.parametrize("size", [3, 5])
def test_a_watcher_on_any_follower_sees_a_put_within_50_ms(size: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        revision = (await client.put("key", "first")).revision
        for follower in cluster.followers:
            for pause_s in (0.3, 0.37, 3.11):
                poll = Poll(cluster, follower, revision)
                await cluster.sleep(pause_s)
                revision = (await client.put("key", "next")).revision
                assert await poll.values() == [b"next"]
                assert poll.waited_s < pause_s + 0.05

    run(scenario, size=size)


@pytest.mark.deep
def test_an_idle_request_reports_progress_after_30_s_and_an_unwatched_shard_drops_its_buffer() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (host,) = cluster.client(), cluster.nodes
        poll = Poll(cluster, host, (await client.put("other", "1")).revision)
        await cluster.sleep(0.5)
        revision = (await client.put("other", "2")).revision
        await cluster.sleep(WAIT_S_MAX)
        assert (await poll.values(), poll.replies[0].changes.through) == ([], revision)
        assert poll.waited_s == pytest.approx(WAIT_S_MAX, abs=0.1)
        assert metric(host, "ostraka_group_watch_buffer_bytes") > 0
        await cluster.sleep(UNWATCHED_S - WAIT_S_MAX + 1)
        await client.put("other", "3")
        assert metric(host, "ostraka_group_watch_buffer_bytes") == 0

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("role", ["leader", "follower", "outsider"])
def test_a_node_that_is_cut_off_releases_its_watchers_and_rejects_their_next_requests(role: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        outsider = await add_outsider(cluster) if role == "outsider" else None
        revision = (await cluster.client().put("key", "value")).revision
        host = outsider or (cluster.must_lead if role == "leader" else cluster.followers[0])
        poll = Poll(cluster, host, revision)
        await cluster.sleep(0.5)
        cluster.cut_off([host], 60)
        released = await poll.reply(REPORT_EXPIRY_S + 1 if outsider else STALE_S + 1.5)
        assert released.changes.through == revision or released.error.detail.reason == NO_LEADER
        assert (await Poll(cluster, host, revision, continuing=True).reply()).error.detail.reason == NO_LEADER

    run(scenario)


@pytest.mark.deep
def test_a_compaction_refreshes_an_idle_watcher_and_spares_one_that_continues_from_the_buffer() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, host = cluster.client(), cluster.followers[0]
        start = (await client.put("other", "0")).revision
        await cluster.sleep(0.5)  # A follower that lacks the revision would forward the request, and buffer nothing.
        idle = Poll(cluster, host, start)
        await cluster.sleep(0.5)
        revision = [(await client.put("other", value)).revision for value in "123"][-1]
        await client.compact(revision)
        assert (await idle.values(), idle.replies[0].changes.through) == ([], revision)
        assert await Poll(cluster, host, start, b"other", continuing=True).values() == [b"1", b"2", b"3"]
        for rejected in (Poll(cluster, host, start), Poll(cluster, cluster.must_lead, start, continuing=True)):
            assert (await rejected.reply()).error.detail.reason == COMPACTED

    run(scenario)


@pytest.mark.deep
def test_a_node_without_the_shard_forwards_requests_and_their_cancellations() -> None:
    async def scenario(cluster: Cluster) -> None:
        outsider, client = await add_outsider(cluster), cluster.client()
        revision = (await client.put("key", "first")).revision
        poll, cancelled = Poll(cluster, outsider, revision), Poll(cluster, outsider, revision)
        await cluster.until(lambda: sum(host.up.gateway.watches for host in cluster.voters(1)) == 2, 1.0)
        outsider.process.call(outsider.up.gateway.cancel, cancelled.call)
        await cluster.until(lambda: sum(host.up.gateway.watches for host in cluster.voters(1)) == 1, 1.0)
        await client.put("key", "next")
        assert await poll.values() == [b"next"]
        assert poll.replies[0].changes.header.node in [host.name for host in cluster.voters(1)]

    run(scenario)


@pytest.mark.deep
def test_a_forwarded_request_that_has_waited_for_a_while_follows_a_new_leader_without_an_error() -> None:
    async def scenario(cluster: Cluster) -> None:
        outsider, client = await add_outsider(cluster), cluster.client()
        poll = Poll(cluster, outsider, (await client.put("key", "first")).revision)
        await cluster.sleep(3)
        await client.transfer_leader(1, cluster.followers[0].name)
        await cluster.sleep(2)
        await client.put("key", "next")
        assert await poll.values() == [b"next"]

    run(scenario)


@pytest.mark.deep
def test_a_node_that_has_lost_its_link_to_the_leader_sends_requests_through_a_relay() -> None:
    async def scenario(cluster: Cluster) -> None:
        leader, (host, relay) = cluster.must_lead, cluster.followers
        client = cluster.client(leader.address)
        revision = (await client.put("key", "first")).revision
        cluster.wires.isolate([host.number], [leader.number], 60)
        await cluster.sleep(5)
        poll = Poll(cluster, host, revision)
        await cluster.sleep(3)
        await client.put("key", "next")
        assert await poll.values() == [b"next"]
        assert poll.replies[0].changes.header.node != host.name
        assert relay.up.group.stats.watch_events + leader.up.group.stats.watch_events == 1

    run(scenario)


@pytest.mark.deep
def test_a_consumer_that_stops_leaves_no_request_and_no_memory_on_the_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (host,) = cluster.client(), cluster.nodes
        async with client.watch("key") as watch:
            for value in "012":
                await client.put("key", value)
            assert (host.up.gateway.watches, host.up.node.services.exchange.unsent_bytes) == (0, 0)
            await cluster.sleep(UNWATCHED_S + 2)
            assert host.up.group.watches.buffered_bytes == 0
            assert [(await watch.poll(1)).value for _ in range(3)] == [b"0", b"1", b"2"]

    run(scenario, size=1)


def test_the_limit_rejects_new_watches_first_and_continuing_ones_at_twice_the_number() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (host,) = cluster.client(), cluster.nodes
        revision = (await client.put("key", "first")).revision
        polls = [Poll(cluster, host, revision, continuing=each) for each in (False, False, False, True, True, True)]
        assert [bool(poll.replies) for poll in polls] == [False, False, True, False, False, True]
        assert {poll.replies[0].error.detail.reason for poll in polls if poll.replies} == {OVERLOADED}
        assert (metric(host, "ostraka_watches"), host.up.gateway.fullness) == (4, 0)
        await cluster.sleep(0.1)
        await client.put("key", "next")
        assert (metric(host, "ostraka_watches"), metric(host, "ostraka_group_watch_events_total")) == (0, 4)
        assert metric(host, "ostraka_group_watch_replays_total") == 0
        assert await Poll(cluster, host, revision - 1).values() == [b"first", b"next"]
        assert metric(host, "ostraka_group_watch_replays_total") == 1

    run(scenario, size=1, limits=replace(LIMITS, watches_max=2))


def test_watches_do_not_count_toward_the_calls_of_a_stream() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (host,) = cluster.client(), cluster.nodes
        watches = [await client.watch("key") for _ in range(5)]
        await cluster.until(lambda: host.up.gateway.watches == 5, 1.0)
        await client.put("key", "value")
        assert [(await watch.poll(1)).value for watch in watches] == [b"value"] * 5
        assert host.up.gateway.tally.errors[OVERLOADED] == 0

    run(scenario, size=1, limits=replace(LIMITS, calls_per_stream_max=2))


@pytest.mark.deep
def test_a_node_that_shuts_down_ends_its_requests_and_streams_immediately() -> None:
    async def scenario(cluster: Cluster) -> None:
        host = cluster.must_lead
        poll = Poll(cluster, host, (await cluster.client().put("key", "value")).revision)
        stream = await Stream(cluster, host, key=b"key").started()
        await cluster.sleep(0.5)
        began = cluster.now
        await host.stop()
        assert cluster.now - began < 0.5
        assert ([each.error.detail.reason for each in poll.replies], stream.code) == ([SHUTTING_DOWN], Code.UNAVAILABLE)

    run(scenario)


# The Watch RPC


@pytest.mark.deep
def test_a_stream_delivers_the_initial_state_in_pages_and_then_the_changes() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, keys = cluster.client(), [b"k%02d" % number for number in range(10)]
        for key in keys:
            await client.put(key, bytes(8000))
        stream = await Stream(cluster, cluster.followers[0], **ALL, initial=True, prev_kv=True).started()
        await client.delete(keys[0])
        assert await stream.keys(11) == [*keys, keys[0]]
        *pages, last_page, change = stream.responses
        assert {(each.initial, each.HasField("position")) for each in pages} == {(True, False)}
        assert (last_page.initial, last_page.HasField("position"), change.initial) == (True, True, False)
        assert [(event.kind, len(event.prev_kv.value)) for event in change.events] == [(Event.DELETE, 8000)]

    run(scenario)


def test_a_large_revision_is_streamed_in_fragments_and_only_the_last_has_a_position() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, keys = cluster.client(), [b"k%02d" % number for number in range(10)]
        for key in keys:
            await client.put(key, bytes(8000))
        stream = await Stream(cluster, cluster.nodes[0], **ALL, prev_kv=True).started()
        revision = (await client.delete(prefix="k")).revision
        assert await stream.keys(10) == keys
        _, *fragments, last = stream.responses
        assert {(each.fragment, each.HasField("position")) for each in fragments} == {(True, False)}
        assert (last.fragment, last.position.parts[0].revision) == (False, revision)
        assert max(each.ByteSize() for each in stream.responses) <= LIMITS.range_response_bytes_max

    run(scenario, size=1)


@pytest.mark.deep
def test_a_stream_continues_through_two_splits_and_each_position_resumes_it_on_another_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (one, other) = cluster.client(), cluster.followers
        stream = await Stream(cluster, one, **ALL).started()
        await client.put("z0", "")
        await client.split("m")
        await client.split("t")
        await client.txn(then=[Put("a1", ""), Put("n1", ""), Put("z1", "")])
        assert sorted(await stream.keys(4)) == [b"a1", b"n1", b"z0", b"z1"]
        assert [part.start for part in stream.position.parts] == [b"\0", b"m", b"t"]
        await client.put("beyond the end", "")
        responses, end = list(stream.responses), stream.position
        for index, response in enumerate(responses):
            resumed = Stream(cluster, other, **ALL, after=response.position, until=end)
            assert await resumed.ended() == Code.OK
            later = [event.kv.key for each in responses[index + 1 :] for event in each.events]
            assert sorted(await resumed.keys(0)) == sorted(later)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("is_outsider", [False, True])
def test_a_stream_continues_through_elections(is_outsider: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        host = await add_outsider(cluster) if is_outsider else cluster.followers[0]
        client, stream = cluster.client(timeout=10), await Stream(cluster, host, **ALL).started()
        for key in ("a", "b"):
            if (leader := cluster.must_lead) is host:
                await client.transfer_leader(1, (leader := cluster.followers[0]).name)
            leader.kill()
            await client.put(key, "")
            leader.start()
            await cluster.sleep(2.5)
        assert (await stream.keys(2), stream.code) == ([b"a", b"b"], None)

    run(scenario)


@pytest.mark.deep
def test_a_stream_on_a_node_that_is_cut_off_ends_and_resumes_on_another_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, host = cluster.client(cluster.must_lead.address), cluster.followers[0]
        stream = await Stream(cluster, host, **ALL).started()
        cluster.cut_off([host], 60)
        await client.put("missed", "")
        assert await stream.ended(STALE_S + 2 + LIMITS.default_timeout_ms / 1000) == Code.UNAVAILABLE
        assert await Stream(cluster, cluster.must_lead, **ALL, after=stream.position).keys(1) == [b"missed"]

    run(scenario)


def test_an_overload_rejects_a_new_stream_but_does_not_end_a_running_one() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (host,) = cluster.client(), cluster.nodes
        stream = await Stream(cluster, host, **ALL).started()
        stream.is_reading.clear()
        await client.put("a", "")
        await client.put("b", "")
        with patch.object(host.up.gateway._admission, "check_node", return_value="queue"):
            stream.is_reading.set()
            assert await Stream(cluster, host, **ALL).ended(0.1) == Code.RESOURCE_EXHAUSTED
            await cluster.sleep(1)
        await client.put("c", "")
        assert await stream.keys(3) == [b"a", b"b", b"c"]

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("is_reading", [True, False])
def test_a_cancelled_stream_leaves_no_request(is_reading: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (host,) = cluster.client(), cluster.nodes
        await client.split("m")
        stream = await Stream(cluster, host, **ALL).started()
        if not is_reading:
            stream.is_reading.clear()
        await client.put("a", "")
        await cluster.until(lambda: host.up.gateway.watches == 2, 1.0)
        stream.cancel()
        await cluster.until(lambda: host.up.gateway.watches == 0, 0.05)

    run(scenario, size=1)


@pytest.mark.deep
def test_a_stream_that_is_not_read_fetches_one_batch_ahead_and_ends_once_its_position_is_lost(monkeypatch) -> None:
    monkeypatch.setattr("ostraka_server.routing.gateway.feeds.inbox.HELD_BYTES_MAX", 0)

    async def scenario(cluster: Cluster) -> None:
        client, (host,) = cluster.client(), cluster.nodes
        stream = await Stream(cluster, host, **ALL).started()
        stream.is_reading.clear()
        revision = [(await client.put(key, "")).revision for key in "abcdefgh"][-1]
        await cluster.until(lambda: not host.up.gateway.feeds.running, 1.0)
        assert host.up.group.stats.watch_events == 2
        await client.compact(revision)
        await cluster.sleep(UNWATCHED_S + 2)
        stream.is_reading.set()
        assert (await stream.ended(), await stream.keys(0)) == (Code.OUT_OF_RANGE, [b"a", b"b"])

    run(scenario, size=1)


def test_invalid_requests_are_rejected_with_their_reasons() -> None:
    def position(*starts: bytes, revision: int = 1) -> Position:
        return Position(parts=[Position.Part(start=start, revision=revision) for start in starts])

    many = position(b"", *(b"%04d" % number for number in range(SHARDS_MAX)))
    invalid = [
        ({}, "key is empty"),
        ({"key": b"b", "range_end": b"a"}, "range to watch is empty"),
        ({"key": bytes(100_000)}, "key_bytes_max"),
        ({"key": b"a", "until_revision": 1}, "start position"),
        ({"key": b"a", "after_revision": 0}, "after_revision must be at least 1"),
        ({"key": b"a", "after_revision": 2, "until_revision": 1}, "precedes the start"),
        ({"key": b"a", "no_puts": True, "no_deletes": True}, "every event"),
        ({"key": b"a", "no_puts": True, "initial": True}, "initial state"),
        ({"key": b"a", "after": position()}, "position is invalid"),
        ({"key": b"a", "after": position(b"b")}, "does not cover"),
        ({**ALL, "after": many}, "more parts"),
        ({**ALL, "after_revision": 2, "unordered": True}, "shard"),
    ]
    future = [
        {"key": b"a", "after_revision": 99},
        {"key": b"a", "after": position(b"", revision=2**64 - 1)},
        {"key": b"a", "after_revision": 1, "until": position(b"", revision=99)},
    ]

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.split("m")
        await client.txn(then=[Put("a", ""), Put("z", "")])
        for fields, why in invalid:
            stream = Stream(cluster, cluster.nodes[0], **fields)
            assert (await stream.ended(), stream.responses) == (Code.INVALID_ARGUMENT, []), why
            assert why in stream.message
        for fields in future:
            assert await Stream(cluster, cluster.nodes[0], **fields).ended() == Code.OUT_OF_RANGE

    run(scenario, size=1)


@pytest.mark.deep
def test_a_replica_that_lacks_a_revision_does_not_report_that_its_last_fragment_is_empty() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, lagging = cluster.client(cluster.must_lead.address), cluster.followers[0]
        before = (await client.put("other", "")).revision
        await Poll(cluster, lagging, before, until=before).reply()  # The replica now knows that it is current.
        cluster.cut_off([lagging], 0.3)
        await client.txn(then=[Put("a", "first"), Put("b", "second")])
        assert lagging.up.group.machine.revision == before
        rest = Poll(cluster, lagging, before, **ALL, from_key=b"b", continuing=True)
        await cluster.sleep(0.1)
        assert not rest.replies
        await cluster.sleep(1)
        assert await Poll(cluster, lagging, before, **ALL, from_key=b"b", continuing=True).values() == [b"second"]

    run(scenario)
