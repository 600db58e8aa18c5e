"""A large shard is copied once despite elections, and a source that fails costs a bounded time."""

import asyncio
from contextlib import asynccontextmanager, suppress
from random import Random

import pytest

from ostraka.errors import OutcomeUnknown, Retryable
from ostraka_server.base.config import Log, Placement, Store
from ostraka_server.replica.shard.snapshots import source_choice
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.helpers import consistency_checks
from tests.simulation.stack.helpers.membership import pending
from tests.simulation.stack.helpers.placement import sharded
from tests.simulation.stack.injectors.slow_copies import large_stores
from tests.simulation.stack.scenarios import recovery
from tests.simulation.stack.simulator import cluster as simulated
from tests.simulation.stack.simulator.cluster import KiB
from tests.simulation.stack.simulator.sites import Distance

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

RETAINED = 8
"""The log is truncated about once per second under the load of these tests."""
LOG = Log(segment_bytes=512 * KiB, retain_entries=RETAINED)
PHASES = "copy", "verification"
"""The threads that create and verify a large snapshot."""


def run(scenario, runner=simulated.run, **options):
    """Run a scenario with a client, on a cluster whose first shard is large."""

    async def filled(cluster):
        client = await sharded(cluster, paused=True) if runner is simulated.run else cluster.client()
        for number in range(20):
            await client.put(f"a/{number}", Random(number).randbytes(10_000))
        await cluster.sleep(1.5)
        await scenario(cluster, client)

    with large_stores(from_bytes=150_000):
        runner(filled, store=Store(flush_interval_ms=300), log=LOG, placement=Placement(replicas=3), **options)


@asynccontextmanager
async def writing(cluster):
    async def write():
        client = cluster.client(timeout=1)
        while True:
            with suppress(OutcomeUnknown, Retryable):
                await client.put("key", "")
            await cluster.sleep(0.15)

    task = asyncio.create_task(write())
    yield
    assert not task.done(), task.exception()
    task.cancel()


def hosted(host, group=FIRST_GROUP):
    return host.up.replicas.hosted.get(group) if host.serves else None


def taken(cluster):
    return sum(hosted(host).source.taken for host in cluster.nodes if hosted(host))


def logged_entries(host):
    return host.up.replicas.log.held(FIRST_GROUP).entries


def delay(cluster, phase, seconds, hosts=None):
    for host in hosts or cluster.voters(FIRST_GROUP):
        host.disk.hung_until[phase] = cluster.now + seconds


async def until_copying(cluster):
    """Wait until a host has been creating or verifying a snapshot for half a second, and return it."""

    def sources():
        return [host for host in cluster.nodes if hosted(host) and hosted(host).source.creating_s > 0.5]

    await cluster.until(sources, 10.0)
    return sources()[0]


async def until_current(cluster, host, within_s):
    def is_current():
        replica = hosted(host)
        return replica and replica.sink.installed and replica.group.follows_closely and not replica.group.lag_s

    await cluster.until(is_current, within_s)


def outsider(cluster):
    return next(host for host in cluster.nodes if host not in cluster.voters(FIRST_GROUP))


async def replacement(cluster, client):
    new = await pending(cluster, cluster.join())
    await client.replace_node(cluster.followers[0].name, new.name, wait=False)
    return new


async def move(cluster, client):
    target = outsider(cluster)
    await client.move_replica(FIRST_GROUP, cluster.followers[0].name, target.name, wait=False)
    return target


async def repair(cluster, client):
    host = cluster.followers[0]
    hosted(host).rebuild()
    return host


async def lagging_voter(cluster, client):
    host = cluster.followers[0]
    slot = host.up.group.replica.last_slot
    host.kill()
    await cluster.write_until_truncated(client, "key", "", beyond=slot + 1)
    host.start()
    return host


@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.parametrize("begin", [replacement, move, repair, lagging_voter])
def test_one_snapshot_is_enough_although_the_leader_changes(begin, phase):
    async def scenario(cluster, client):
        delay(cluster, phase, 12.0)
        async with writing(cluster):
            receiver = await begin(cluster, client)
            source = await until_copying(cluster)
            leaders = [cluster.must_lead]
            leaders += [host for host in cluster.followers if host is not receiver and not is_leaving(host)]
            for host in (leaders[-1], leaders[0], leaders[-1]):
                await cluster.sleep(2.0)
                await client.transfer_leader(FIRST_GROUP, host.name)
            assert not hosted(receiver).sink.installed

            await until_current(cluster, receiver, 10.0)
            assert (taken(cluster), hosted(receiver).sink.installed) == (1, 1)
            assert (source is leaders[0]) == (begin in (repair, lagging_voter))
            await cluster.until(lambda: logged_entries(leaders[-1]) <= RETAINED, 8.0)

    def is_leaving(host):
        roster = host.up.node.roster
        return bool(roster.directory.node(host.id).successor)

    run(scenario, size=4 if begin is move else 3)


@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.parametrize("role", ["leader", "source", "receiver"])
def test_a_copy_survives_a_crash_of_the_leader_and_is_repeated_after_other_crashes(role, phase):
    async def scenario(cluster, client):
        delay(cluster, phase, 7.0)
        async with writing(cluster):
            receiver = await move(cluster, client)
            source = await until_copying(cluster)
            assert source in cluster.followers

            victim = {"leader": cluster.must_lead, "source": source, "receiver": receiver}[role]
            victim.kill(power_loss=True)
            if victim is receiver:
                receiver.start()
            await until_current(cluster, receiver, 10.0)
            assert hosted(receiver).sink.installed == 1
            if role == "leader":
                assert taken(cluster) == hosted(source).source.taken == 1

    run(scenario, size=4)


def test_a_snapshot_that_is_older_than_the_leaders_log_is_not_installed():
    async def scenario(cluster, client):
        leader = cluster.must_lead
        delay(cluster, "verification", 9.0, cluster.followers)
        async with writing(cluster):
            receiver = await move(cluster, client)
            slot = hosted(await until_copying(cluster)).group.machine.applied_slot
            leader_without_room(cluster)
            await cluster.until(lambda: hosted(leader).group.applier.base > slot, 5.0)

            await until_current(cluster, receiver, 12.0)
            assert (hosted(leader).source.taken, hosted(receiver).sink.installed) == (1, 1)

    run(scenario, size=4)


@pytest.mark.parametrize("begin", [repair, lagging_voter])
def test_a_voter_leaves_a_source_that_has_crashed(begin):
    async def scenario(cluster, client):
        delay(cluster, "verification", 1000.0, [cluster.must_lead])
        receiver = await begin(cluster, client)
        (await until_copying(cluster)).kill()
        await until_current(cluster, receiver, source_choice.SILENCE_S + 2.0)

    run(scenario)


@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.parametrize("begin", [move, lagging_voter])
def test_a_source_that_responds_but_never_finishes_is_left(monkeypatch, begin, phase):
    async def scenario(cluster, client):
        delay(cluster, phase, 1000.0)
        async with writing(cluster):
            receiver = await begin(cluster, client)
            source = await until_copying(cluster)
            delay(cluster, phase, 0.0, [host for host in cluster.nodes if host is not source])
            await until_current(cluster, receiver, source_choice.DELAY_S + 3.0)
            assert hosted(receiver).sink.installed == 1

    monkeypatch.setattr(source_choice, "DELAY_S", 4.0)
    run(scenario, size=4 if begin is move else 3)


def reporting(**fields):
    """Return an obstacle that changes the followers' notices."""

    def change(node, notices):
        for notice in notices.replicas:
            if notice.group == FIRST_GROUP and notice.has_store and not notice.serving:
                notice.MergeFrom(type(notice)(**fields))

    return lambda cluster: outsider(cluster).up.node.board.listeners.insert(0, change)


def distant(cluster):
    for host in cluster.followers:
        cluster.sites.separate(host.number, outsider(cluster).number, Distance(0.05))
    outsider(cluster).kill()  # It remembers the shortest round trips.
    outsider(cluster).start()


def lagging(cluster):
    for host in cluster.followers:
        host.up.group.replica.lag.applied_through = lambda: 1


def leader_without_room(cluster):
    cluster.must_lead.leave_disk_space(spare_bytes=LOG.retain_bytes - 1)


OBSTACLES = {
    "none": lambda cluster: None,
    "unconfirmed": reporting(evidence="UNCONFIRMED_COPY"),
    "earlier epoch": reporting(epoch=1),
    "distant": distant,
    "lagging": lagging,
    "leader without room": leader_without_room,
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_new_replica_prefers_a_follower_only_if_that_is_suitable(obstacle):
    async def scenario(cluster, client):
        leader = cluster.must_lead
        OBSTACLES[obstacle](cluster)
        async with writing(cluster):
            await cluster.sleep(3.0)
            delay(cluster, "verification", 1000.0)
            await move(cluster, client)
            assert (await until_copying(cluster) is leader) == (obstacle != "none")

    run(scenario, size=4, distance=Distance(0.001))


@pytest.mark.parametrize("reason", ["the disk fills", "the receiver dies", "the receiver hangs"])
def test_the_leader_keeps_its_log_during_the_verification_until(monkeypatch, reason):
    async def scenario(cluster, client):
        leader = cluster.must_lead
        delay(cluster, "verification", 7.0)
        async with writing(cluster):
            receiver = await move(cluster, client)
            delay(cluster, "copy", 1000.0, [receiver])
            await cluster.until(lambda: logged_entries(leader) > 4 * RETAINED, 6.0)
            assert not hosted(leader).source.taken

            within_s = 6.0
            if reason == "the disk fills":
                leader_without_room(cluster)
            elif reason == "the receiver dies":
                receiver.kill()
            else:
                within_s += source_choice.DELAY_S
            await cluster.until(lambda: logged_entries(leader) <= RETAINED, within_s)

    monkeypatch.setattr(source_choice, "DELAY_S", 10.0)
    run(scenario, size=4)


def test_the_snapshot_of_a_source_that_has_diverged_is_not_installed_even_if_it_is_complete():
    async def scenario(cluster, client):
        source = min(cluster.followers, key=lambda host: host.id)
        consistency_checks.corrupt(cluster, source, b"a/1")
        delay(cluster, "copy", 8.0, [outsider(cluster)])
        receiver = await move(cluster, client)
        await cluster.until(lambda: hosted(source).source.sent_bytes > 200_000, 3.0)
        sink = hosted(receiver).sink
        await cluster.until(lambda: sink.is_receiving and sink.progress == (0, 0), 1.0)

        await consistency_checks.check(cluster)
        await cluster.until(lambda: sink.installed, 12.0)
        assert hosted(receiver).store.get(b"a/1").value != b"wrong"
        assert (taken(cluster), sink.installed) == (2, 1)

    run(scenario, size=4, check=consistency_checks.ALERT_ONLY)


def test_a_snapshot_from_before_a_recovery_is_not_installed():
    async def scenario(cluster, client):
        lost = [cluster.must_lead, cluster.followers[1]]
        delay(cluster, "copy", 8.0, cluster.followers[:1])
        survivor = await lagging_voter(cluster, client)
        await cluster.until(lambda: hosted(survivor) and hosted(survivor).sink.received_bytes > 200_000, 5.0)
        await cluster.sleep(2.5)  # An installation waits for the first notices after a start.
        assert hosted(survivor).sink.is_receiving
        recovery.lose(cluster, *lost)

        await survivor.up.replicas.freeze(FIRST_GROUP, 1001)  # This is the first step of a recovery.
        await cluster.until(lambda: not hosted(survivor).sink.is_receiving, 8.0)
        await cluster.sleep(1.0)
        assert not hosted(survivor).sink.installed

    run(scenario, recovery.run)


@pytest.mark.parametrize("busy", ["source", "receiver"])
def test_the_snapshot_of_a_small_shard_does_not_wait_for_that_of_a_large_one(busy):
    async def scenario(cluster, client):
        await client.split("m")
        await cluster.sleep(1.0)
        leader = cluster.must_lead
        receiver = cluster.followers[0]
        await client.transfer_leader(2, leader.name)
        if busy == "source":
            leader.disk.seconds_per_byte = 4.0 / hosted(leader).store_bytes
        else:
            delay(cluster, "copy", 8.0, [receiver])
        hosted(receiver).rebuild()
        await cluster.sleep(1.0)

        leader.disk.seconds_per_byte = 0.0
        hosted(receiver, 2).rebuild()
        await cluster.until(lambda: hosted(receiver, 2).sink.installed, 1.0)
        assert not hosted(receiver).sink.installed

    run(scenario)
