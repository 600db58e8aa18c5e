"""Snapshots between sites fill the link, send each chunk once, and disturb neither leaders nor locks."""

from contextlib import AsyncExitStack
from math import inf
from random import Random

import pytest

from ostraka_server.base.config import Placement, Store
from ostraka_server.replica.shard.snapshots import download, source
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.services.consistency import comparison
from tests.simulation.stack.helpers.membership import pending, ready
from tests.simulation.stack.simulator.cluster import DEFAULTS, run
from tests.simulation.stack.simulator.sites import MBIT, Distance

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

MB = 1_000_000
SETTINGS = DEFAULTS | {"store": Store(flush_interval_ms=1000)}
SCALE = 16


@pytest.fixture
def _small_chunks(monkeypatch):
    """Chunks, data and bandwidth that are all `SCALE` times smaller take the same virtual time, and less CPU time."""
    for module in (download, source):
        monkeypatch.setattr(module, "CHUNK_BYTES", module.CHUNK_BYTES // SCALE)


async def fill(cluster, megabytes):
    """Write data to the first shard, and wait until the stores have it."""
    client = await ready(cluster)
    value = Random(0).randbytes(MB // 10)
    await client.put_many((f"a/{number}", value) for number in range(int(10 * megabytes)))
    await cluster.sleep(1.5)
    return client


def hosted(hosts):
    return [each for host in hosts if host.serves for each in host.up.replicas.hosted.values()]


def received(host):
    return sum(each.sink.received_bytes for each in hosted([host]))


def ballots(cluster):
    return [max(group.replica.ballot for group in cluster.groups(number)) for number in cluster.group_numbers]


@pytest.mark.usefixtures("_small_chunks")
@pytest.mark.parametrize(("bandwidth", "rate"), [(100 * MBIT, 32 * MB), (inf, 5 * MB)])
def test_a_new_node_copies_at_the_bandwidth_or_at_its_configured_rate(bandwidth, rate):
    async def scenario(cluster):
        client = await fill(cluster, 24 / SCALE)
        cluster.sites.usual = Distance(0.12, bandwidth / SCALE)
        new = await pending(cluster, cluster.join())
        senders = [host.up.replicas.hosted[FIRST_GROUP].source for host in cluster.voters(FIRST_GROUP)]
        await client.replace_node(cluster.followers[0].name, new.name, wait=False)

        await cluster.until(lambda: received(new) > 8 * MB / SCALE, 6.0)
        began = cluster.now
        await cluster.until(lambda: received(new) > 22 * MB / SCALE, 10.0)
        assert 14 * MB / (cluster.now - began) == pytest.approx(min(bandwidth, rate), rel=0.1)

        sink = new.up.replicas.hosted[FIRST_GROUP].sink
        await cluster.until(lambda: new in cluster.voters(FIRST_GROUP), 4.0)
        assert sum(each.sent_bytes for each in senders) == sink.received_bytes

    run(
        scenario,
        distance=Distance(0.12),
        placement=Placement(copy_bytes_per_s=rate // SCALE),
        **SETTINGS,
    )


# Random losses can keep the window at one chunk, so all that holds on every seed is that the 77 chunks take a response
# each: 0.26 s with a retransmission, or 0.58 s with a timeout. `test_download.py` has the rate under scripted losses.
@pytest.mark.parametrize(("loss", "within_s"), [(0.0, 3.0), (0.01, 77 * 0.58)])
def test_a_copy_that_fills_the_only_link_of_a_quorum_causes_no_election_and_no_lost_lock(loss, within_s):
    async def scenario(cluster):
        await (await ready(cluster)).split("m")
        cluster.followers[0].kill()
        await fill(cluster, 20)
        await cluster.sleep(4.0)
        leader = cluster.must_lead
        (receiver,) = cluster.followers

        lost = []
        holder = cluster.client(near=leader)
        async with AsyncExitStack() as locks:
            for name in ("a/lock", "z/lock"):
                await locks.enter_async_context(
                    holder.lock(name, timeout=2, on_lost=lambda *_: lost.append(cluster.now))
                )
            before = ballots(cluster)
            copy = receiver.up.replicas.hosted[FIRST_GROUP]
            copy.group.applier.lose()
            copy.on_store_lost()

            await cluster.until(lambda: copy.sink.installed, within_s)
            await cluster.sleep(2.0)
            assert ballots(cluster) == before
            assert not lost
        assert leader.up.replicas.hosted[FIRST_GROUP].source.sent_bytes == copy.sink.received_bytes

    # Random losses cannot rule out an election, and a rare seed has one.
    run(scenario, seed=1, distance=Distance(0.12, 100 * MBIT, loss), **SETTINGS)


def test_the_comparison_of_a_new_replica_needs_few_round_trips(monkeypatch):
    async def scenario(cluster):
        client = await ready(cluster)
        await client.put_many((str(number), "") for number in range(1000))
        new = await pending(cluster, cluster.join())

        await client.replace_node(cluster.followers[0].name, new.name, wait_timeout=8.0)

    monkeypatch.setattr(comparison, "RANGE_KEYS", 10)
    run(scenario, distance=Distance(0.12), **SETTINGS)
