"""The watches of etcd's API share one feed: what that saves, and that every watch still gets exactly its events."""

import asyncio
from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from ostraka.txn import Put
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.api.etcd import watch, watch_outbox
from ostraka_server.api.etcd.changes import LEADERLESS_S
from ostraka_server.api.etcd.keyspace import Keyspace
from ostraka_server.base.config import Etcd, Placement
from ostraka_server.routing.gateway.feeds import feed, inbox
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.etcd_streams import Port, WatchStream, enabled
from tests.simulation.stack.helpers.placement import outsiders
from tests.simulation.stack.simulator.cluster import LIMITS, Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

KEYS = [bytes((first, second)) for first in b"abc" for second in b"1234"]
RANGES = [*((key, b"") for key in KEYS[::2]), (b"a", b"b"), (b"b", b"c"), (b"a3", b"c2"), (b"b2", b"\0")]


def count_requests(host: Host, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the commands of a node's watches by their kind, and those of its feeds as "feed"."""
    gateway, counts = host.up.gateway, Counter[str]()
    submit, begin_changes = gateway.submit, gateway.begin_changes

    def counted_submit(command, *arguments, **options):
        counts[Command.FromString(command).WhichOneof("request")] += 1
        return submit(command, *arguments, **options)

    def counted_begin(*arguments):
        counts["feed"] += 1
        return begin_changes(*arguments)

    monkeypatch.setattr(gateway, "submit", counted_submit)
    monkeypatch.setattr(gateway, "begin_changes", counted_begin)
    return counts


@pytest.mark.deep
def test_the_requests_of_a_node_do_not_grow_with_its_watches(monkeypatch):
    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        port, writer = Port(cluster, cluster.nodes[0]), Port(cluster, cluster.nodes[1])
        counts, streams = count_requests(port.host, monkeypatch), [WatchStream(port) for _ in range(4)]
        for stream in streams:
            for number in range(100):
                stream.send(create_request={"key": b"k%02d" % number})
        await streams[0].until(lambda: all(len(each.responses) == 100 for each in streams))
        assert counts["range"] <= 2 and counts["changes"] == 0 and counts["feed"] <= 6

        counts.clear()
        await writer.call("Put", key=b"k07")
        revision = (await writer.call("Put", key=b"other")).header.revision
        assert await streams[0].progress() == revision
        assert [each.revisions(7) for each in streams] == [[revision - 1]] * 4
        assert counts["range"] == 1 and counts["changes"] == 0 and counts["feed"] <= 4

        for stream in streams:
            stream.task.cancel()
        await cluster.until(lambda: not port.host.up.gateway.feeds.running, 2 * feed.LINGER_S)

    run(scenario)


@pytest.mark.deep
def test_a_watch_in_a_burst_starts_after_the_writes_that_its_node_has_acknowledged():
    async def scenario(cluster: Cluster) -> None:
        client = await enabled(cluster)
        port = Port(cluster, outsiders(cluster, (await client.etcd_status()).shard)[0])
        stream = WatchStream(port)
        for _ in range(5):
            revision = (await port.call("Put", key=b"a")).header.revision
            assert (await stream.create(b"b")).header.revision == revision

    run(scenario, size=4, placement=Placement(replicas=3))


@pytest.mark.deep
def test_a_revision_of_many_pages_is_read_only_by_the_watches_that_it_concerns(monkeypatch):
    async def scenario(cluster: Cluster) -> None:
        client = await enabled(cluster)
        await client.put_many({f"e/m{number:03}": "" for number in range(100)})
        port = Port(cluster, cluster.nodes[0])
        stream = WatchStream(port)
        for key in (b"a", b"m099", b"z"):
            await stream.create(key)
        counts = count_requests(port.host, monkeypatch)

        revision = (await Port(cluster, cluster.nodes[1]).call("DeleteRange", key=b"m", range_end=b"n")).header.revision
        assert await stream.progress() == revision
        assert [stream.revisions(each) for each in range(3)] == [[], [revision], []]
        assert counts["changes"] == 1 and counts["feed"] <= 6, "the revision has 25 pages"

    run(scenario, limits=replace(LIMITS, key_bytes_max=64, value_bytes_max=512, range_response_bytes_max=1024))


@pytest.mark.deep
def test_idle_streams_share_the_reads_for_their_notifications(monkeypatch):
    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        node = cluster.nodes[0].up.node
        monkeypatch.setattr(node, "config", replace(node.config, etcd=Etcd(progress_notify_ms=5000)))
        port = Port(cluster, cluster.nodes[0])
        streams = [WatchStream(port) for _ in range(20)]
        for stream in streams:
            await stream.create(b"a", progress_notify=True)
        revision = (await port.call("Put", key=b"b")).header.revision

        counts = count_requests(port.host, monkeypatch)
        await cluster.sleep(11)
        assert {tuple(each.header.revision for each in stream.of(0)[1:]) for stream in streams} == {(revision,) * 2}
        assert counts["range"] == 2

    run(scenario)


@pytest.mark.scaled
@pytest.mark.parametrize("watches", [0, 1])
def test_an_idle_stream_that_requires_a_leader_ends_although_its_node_still_has_a_route(monkeypatch, watches):
    monkeypatch.setattr(Keyspace, "has_leader", True)

    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        stream = WatchStream(Port(cluster, cluster.nodes[0]), requires_leader=True)
        for _ in range(watches):
            await stream.create(b"a")
        await cluster.sleep(2 * LEADERLESS_S)
        assert not stream.task.done()

        for host in cluster.nodes[1:]:
            host.kill()
        await stream.until(lambda: stream.error, 3 * LEADERLESS_S)

    run(scenario)


class Client:
    """One stream, whose client acts at random."""

    def __init__(self, port: Port, random: Random) -> None:
        self.stream = WatchStream(port)
        self.options: dict[int, etcd.WatchCreateRequest] = {}
        self._random = random

    def act(self, revision: int) -> None:
        random, stream = self._random, self.stream
        match random.choice(("create", "create", "cancel", "progress", "pause", "read", "read")):
            case "create":
                key, range_end = random.choice(RANGES)
                start = random.choice((0, 0, max(1, revision + random.randint(-20, 3))))
                options = etcd.WatchCreateRequest(key=key, range_end=range_end, start_revision=start)
                options.watch_id, options.prev_kv = len(self.options) + 1, random.random() < 0.3
                options.progress_notify = random.random() < 0.5
                self.options[options.watch_id] = options
                stream.send(create_request=options)
            case "cancel":
                stream.send(cancel_request={"watch_id": random.randint(0, len(self.options))})
            case "progress":
                stream.send(progress_request={})
            case "pause":
                stream.is_reading.clear()
            case "read":
                stream.is_reading.set()

    def check(self, written: list[tuple[int, bytes]]) -> None:
        """Check that each response leaves its watches with exactly their events up to the revision in its header."""
        due: dict[int, list[tuple[int, bytes]]] = {}
        reached: dict[int, int] = {}
        for response in self.stream.responses:
            watch_id, revision = response.watch_id, response.header.revision
            if response.created:
                options = self.options[watch_id]
                reached[watch_id] = (options.start_revision or revision + 1) - 1
                due[watch_id] = [each for each in written if each[0] > reached[watch_id] and selects(options, each[1])]
            elif response.canceled:
                assert not response.cancel_reason and not response.compact_revision
                del due[watch_id]
            else:
                events = [(each.kv.mod_revision, each.kv.key) for each in response.events]
                assert all(
                    each.prev_kv.version == (each.kv.version - 1) * self.options[watch_id].prev_kv
                    for each in response.events
                )
                for each in list(due) if watch_id == -1 else [watch_id]:
                    assert revision >= reached[each]
                    assert events == [change for change in due[each] if change[0] <= revision]
                    reached[each], due[each] = revision, due[each][len(events) :]
        assert not any(due.values())


def selects(options: etcd.WatchCreateRequest, key: bytes) -> bool:
    if not options.range_end:
        return key == options.key
    return options.key <= key and (options.range_end == b"\0" or key < options.range_end)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(4))
def test_random_streams_get_exactly_their_events(monkeypatch, seed):
    random = Random(seed)
    monkeypatch.setattr(watch_outbox, "QUEUED_BYTES_MAX", random.choice((1000, 20_000)))
    monkeypatch.setattr(watch, "CATCHING_UP_MAX", random.choice((1, 16)))
    monkeypatch.setattr(inbox, "HELD_BYTES_MAX", random.choice((1, 5000, 1 << 20)))
    monkeypatch.setattr(feed, "FULL_PAGES_MAX", random.choice((1, 16)))
    monkeypatch.setattr(feed, "PROGRESS_INTERVAL_S", 0.3)

    async def scenario(cluster: Cluster) -> None:
        native, written = await enabled(cluster), list[tuple[int, bytes]]()
        shard = (await native.etcd_status()).shard
        followers = [host for host in cluster.voters(shard) if host is not cluster.leader_of(shard)]
        host = outsiders(cluster, shard)[0] if seed % 2 else followers[0]
        monkeypatch.setattr(host.up.node, "config", replace(host.up.node.config, etcd=Etcd(progress_notify_ms=200)))
        host.up.gateway.feeds.intake = type(host.up.gateway.stream_intake)(random.choice((1, 256)))
        port = Port(cluster, host)
        clients = [Client(port, random) for _ in range(3)]

        async def write() -> None:
            keys = sorted(random.sample(KEYS, random.choice((1, 1, 1, 2, 7))))
            result = await native.txn(then=[Put(b"e/" + key, b"") for key in keys])
            written.extend((result.revision, key) for key in keys)

        await write()
        writes = []
        for step in range(150):
            writes += [asyncio.ensure_future(write()) for _ in range(random.choice((0, 0, 1, 3)))]
            random.choice(clients).act(max(written)[0])
            await cluster.sleep(random.choice((0.0, 0.001, 0.02)))
            if step == 100 and (leader := cluster.leader_of(shard)) is not host:
                leader.kill()
        await asyncio.gather(*writes)

        for _ in range(4):  # The start revisions in the future pass.
            await write()
        last = max(written)[0]
        for client in clients:
            stream = client.stream
            stream.is_reading.set()
            stream.send(create_request={"key": b"a", "range_end": b"a"})  # Its rejection follows all other requests.
            await stream.until(lambda stream=stream: any(each.cancel_reason for each in stream.responses))
            stream.responses[:] = [each for each in stream.responses if not each.cancel_reason]
            stream.send(progress_request={})
            await stream.until(lambda stream=stream: any(each.header.revision == last for each in stream.of(-1)))
            client.check(sorted(written))

    limits = replace(LIMITS, key_bytes_max=64, value_bytes_max=512, range_response_bytes_max=1024)
    run(scenario, seed=seed, size=4, placement=Placement(replicas=3), limits=limits)
