"""Watches of the SDK against a simulated cluster."""

from dataclasses import replace
from functools import partial

import pytest

from ostraka._protocol.feed import feed
from ostraka._protocol.position import Position
from ostraka.errors import Compacted, FutureRevision, InvalidRequest, Overloaded
from ostraka.txn import Put
from tests.simulation.stack.simulator.cluster import LIMITS, Cluster, run

pytestmark = pytest.mark.simulation


async def take(watch, count):
    """Return the kind, key and value of the next events."""
    events = [await watch.poll(20) for _ in range(count)]
    return [event and event[:3] for event in events]


async def drain(watch):
    """Return the events that arrive until the watch has been idle for 2 s."""
    return [event async for event in watch.events(2)]


def messages(caplog, text):
    return [message for message in caplog.messages if text in message]


@pytest.mark.deep
def test_a_watch_delivers_the_initial_state_and_then_the_changes() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("a/1", "old")
        async with client.watch(prefix="a/", initial=True) as watch:
            await client.put("a/2", "new")
            await client.put("b", "outside")
            await client.delete("a/1")
            expected = [("put", b"a/1", b"old"), ("put", b"a/2", b"new"), ("delete", b"a/1", b"")]
            assert await take(watch, 3) == expected
            assert await watch.poll(60) is None

    run(scenario)


@pytest.mark.deep
def test_a_watch_continues_through_leader_crashes_and_a_split() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(timeout=10)
        async with client.watch(prefix="") as watch:
            for number in range(3):
                (leader := cluster.must_lead).kill()
                await client.put("a", str(number))
                assert await take(watch, 1) == [("put", b"a", b"%d" % number)]
                leader.start()
                await cluster.sleep(2)
            await client.split("m")
            await client.txn(then=[Put("a", "low"), Put("z", "high")])
            assert sorted(await take(watch, 2)) == [("put", b"a", b"low"), ("put", b"z", b"high")]
            assert len(watch.position.revisions) == 2

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("is_replayed", [False, True])
def test_a_revision_that_exceeds_a_response_arrives_whole(is_replayed: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, keys = cluster.client(), [b"k%03d" % number for number in range(100)]
        for key in keys:
            await client.put(key, bytes(2000))
        watch = client.watch(prefix="k", after=await client.position(), prev_kv=True)
        if not is_replayed:
            await watch
        await client.delete(prefix="k")
        await cluster.sleep(10)
        async with watch:
            assert [(event.key, len(event.prev.value)) for event in await watch.poll_revision(5)] == [
                (key, 2000) for key in keys
            ]
        assert any(group.stats.watch_replays for group in cluster.groups(1)) == is_replayed

    run(scenario)


@pytest.mark.deep
def test_a_watch_can_start_at_the_compaction_revision_but_not_before_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("key", "value")
        revision = (await client.delete("key")).revision
        await client.compact(revision)
        await cluster.sleep(30)
        async with client.watch("key", after=revision - 1, until=revision, prev_kv=True) as watch:
            assert [(event.kind, event.prev.value) async for event in watch] == [("delete", b"value")]
        with pytest.raises(Compacted, match="start again with initial=True"):
            await client.watch("key", after=revision - 2)

    run(scenario)


def test_a_watch_beyond_the_limit_is_rejected_and_the_others_continue() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(timeout=1)
        async with client.watch("key") as watch:
            await cluster.sleep(0.1)
            with pytest.raises(Overloaded, match=r"watches_max \(1\)"):
                await client.watch("other")
            await client.put("key", "value")
            assert await take(watch, 1) == [("put", b"key", b"value")]

    run(scenario, size=1, limits=replace(LIMITS, watches_max=1))


def test_the_history_of_a_key_is_not_limited_by_the_watches() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(timeout=1)
        for number in range(20):
            await client.put("key", str(number))
        async with client.watch("other"):
            await cluster.sleep(0.1)
            assert len([version async for version in client.history("key")]) == 20

    run(scenario, size=1, limits=replace(LIMITS, watches_max=1))


def test_the_initial_state_is_one_snapshot_over_pages_and_shards(monkeypatch) -> None:
    monkeypatch.setattr(feed, "INITIAL_PAGE_KEYS", 2)

    async def scenario(cluster: Cluster) -> None:
        client, keys = cluster.client(), [b"a", b"b", b"c", b"x", b"y", b"z"]
        await client.txn(then=[Put(key, "old") for key in keys])
        await client.split("m")
        async with client.watch(prefix="", initial=True) as watch:
            await client.delete("z")
            for key in keys:
                assert watch.position is None
                event = await watch.poll(5)
                assert (event.key, event.value, event.initial) == (key, b"old", True)
            assert len(watch.position.revisions) == 2
            assert [(event.kind, event.key, event.initial) for event in await drain(watch)] == [("delete", b"z", False)]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_watch_of_one_key_or_a_range_sees_no_other_key() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.txn(then=[Put(key, "") for key in ("a", "b", "b\0", "c")])
        one, absent = await client.watch("b", initial=True), await client.watch("bb", initial=True)
        some = await client.watch("b", "c", initial=True)
        await client.delete(everything=True)
        assert [event.key for event in await drain(one)] == [b"b", b"b"]
        assert [event.key for event in await drain(some)] == [b"b", b"b\0"] * 2
        assert (await drain(absent), absent.position is None) == ([], False)

    run(scenario, size=1)


@pytest.mark.deep
def test_the_position_passes_a_revision_only_with_its_last_event() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        async with client.watch(prefix="") as watch:
            await client.put("a", "")
            await client.txn(then=[Put("b", ""), Put("c", "")])
            await client.put("d", "")
            saved = [str(watch.position)] + [str(watch.position) async for _ in watch.events(2)]
        await client.split("c")
        resumed = [await drain(client.watch(prefix="", after=Position.parse(text))) for text in saved]
        keys = [b"".join(sorted(event.key for event in events)) for events in resumed]
        assert keys == [b"abcd", b"bcd", b"bcd", b"d", b""]

    run(scenario, size=1)


@pytest.mark.scaled
@pytest.mark.parametrize("is_replayed", [False, True])
def test_events_have_versions_previous_values_and_leases_and_can_be_filtered(is_replayed: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        after = await client.position()
        options = {"prev_kv": True}, {"only": "put"}, {"only": "delete"}
        watches = [client.watch(prefix="", after=after, **each) for each in options]
        for watch in () if is_replayed else watches:
            await watch
        async with client.lease(10) as lease:
            created = (await client.put("leased", "1")).revision
            await client.put("leased", "2", lease=lease)
        await client.put("timed", "3", ttl=1)
        await cluster.sleep(3)
        events, puts, deletes = [await drain(watch) for watch in watches]
        assert [(*event[:3], event.version, event.prev and event.prev.value) for event in events] == [
            ("put", b"leased", b"1", 1, None),
            ("put", b"leased", b"2", 2, b"1"),
            ("delete", b"leased", b"", 0, b"2"),
            ("put", b"timed", b"3", 1, None),
            ("delete", b"timed", b"", 0, b"3"),
        ]
        assert [(event.create_revision, event.lease) for event in events[:3]] == [
            (created, 0),
            (created, lease.id),
            (0, 0),
        ]
        assert puts == [event._replace(prev=None) for event in events if event.kind == "put"]
        assert deletes == [event._replace(prev=None) for event in events if event.kind == "delete"]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_revision_number_is_accepted_only_if_the_keys_were_in_one_shard_at_that_revision() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        shared = (await client.put("a", "")).revision
        await client.split("m")
        later = [(await client.put(key, "")).revision for key in "bxy"][1]
        watch = partial(client.watch, ordered=False)
        assert sorted(event.key for event in await drain(watch(prefix="", after=shared))) == [b"b", b"x", b"y"]
        assert [event.key for event in await drain(watch("m", "z", after=later))] == [b"y"]
        for options in ({"after": later}, {"after": shared, "until": later}):
            with pytest.raises(InvalidRequest, match="position"):
                await watch(prefix="", **options)

    run(scenario, size=1)


@pytest.mark.deep
def test_a_start_or_an_end_in_the_future_is_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for future in (1000, Position.at(1000, b"key", b"")):
            for options in ({"after": future}, {"after": 1, "until": future}):
                with pytest.raises(FutureRevision):
                    await client.watch("key", **options).poll(1)

    run(scenario, size=1)


@pytest.mark.deep
def test_a_watch_with_an_end_position_delivers_whole_transactions_and_then_ends() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        after = await client.position()
        await client.split("m")
        await client.txn(then=[Put("a", "1"), Put("z", "1")])
        until = await client.position()
        await client.txn(then=[Put("a", "2"), Put("z", "2")])
        watch = client.watch(prefix="", after=after, until=until)
        assert sorted([event[1:3] async for event in watch]) == [(b"a", b"1"), (b"z", b"1")]
        assert (watch.closed, watch.position.revisions) == (True, until.revisions)

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("fault", ["frozen", "cut off", "unreachable"])
@pytest.mark.parametrize("is_leader", [False, True])
def test_a_watch_leaves_a_node_that_gets_no_more_changes(fault: str, is_leader: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, node = cluster.client(timeout=10), cluster.must_lead if is_leader else cluster.followers[0]
        await client.put("other", "")
        watches = [await client.watch("key") for _ in range(6)]
        await cluster.sleep(0.1)
        assert node.up.gateway._watches, "the node must hold some of the watches"
        if fault == "frozen":
            node.process.pause()
        else:
            cluster.cut_off([node], 100, clients_too=fault == "unreachable")
        began = cluster.now
        await client.put("key", "value")
        assert [await take(watch, 1) for watch in watches] == [[("put", b"key", b"value")]] * 6
        assert cluster.now - began < 6

    run(scenario)


@pytest.mark.deep
def test_a_long_outage_is_logged_once_and_leaves_no_gap(caplog) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, writer = cluster.client(timeout=1), cluster.client()
        await writer.split("m")
        async with client.watch(prefix="") as watch:
            cluster.wires.isolate([client.number], [node.number for node in cluster.nodes], 60)
            for key in ("a", "z", "b"):
                await writer.put(key, "")
                assert await watch.poll(19) is None
            assert sorted(await take(watch, 3)) == [("put", key, b"") for key in (b"a", b"b", b"z")]
            assert await drain(watch) == []

    run(scenario, size=1)
    assert len(messages(caplog, "the watch of all keys is interrupted")) == 1
    assert len(messages(caplog, "the watch of all keys has resumed")) == 1


@pytest.mark.deep
def test_a_slow_consumer_gets_its_queued_events_and_then_compacted() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        async with client.watch("key") as watch:
            await cluster.sleep(0.1)
            revisions = [(await client.put("key", str(number))).revision for number in range(4)]
            await client.compact(revisions[-1])
            await cluster.sleep(70)  # The node drops its recent changes, because nothing requests them.
            assert await take(watch, 1) == [("put", b"key", b"0")]
            for _ in range(2):
                with pytest.raises(Compacted):
                    await watch.poll(5)
            assert watch.position.revisions == revisions[:1]

    run(scenario, size=1)


@pytest.mark.deep
def test_an_idle_watch_that_is_not_iterated_outlives_compactions() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        async with client.watch("key") as watch:
            for _ in range(3):
                await client.compact([(await client.put("other", "")).revision for _ in range(3)][-1])
                await cluster.sleep(35)
            await client.put("key", "value")
            assert await take(watch, 1) == [("put", b"key", b"value")]

    run(scenario, size=1)
