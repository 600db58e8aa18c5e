"""A large shard is checked by row sums and scrubs. Rows are hashed only where those do not suffice."""

from itertools import cycle

import pytest

from ostraka.backup import _replica_checks as client_check
from ostraka.v1.check_pb2 import ScrubReplicaResponse
from ostraka_server.replica.calls import errors
from ostraka_server.services.consistency import comparison, hashing, scrubs
from tests.simulation.stack.helpers.backups import create
from tests.simulation.stack.helpers.consistency_checks import ALERT_ONLY, KEYS, check, corrupt, findings, run
from tests.simulation.stack.simulator.cluster import Cluster

pytestmark = pytest.mark.simulation

DAMAGED_VALUE = ["version SET value = x'00'"]
DAMAGED_ID = [f"{tier} SET id = id + 1" for tier in ("recent", "settled")]
DAMAGED_INDEX = [f"{tier} SET version = 9" for tier in ("recent", "settled")]


@pytest.fixture(autouse=True)
def hashed(monkeypatch):
    """Make every shard count as large, and return the first keys of the ranges that were hashed row by row."""
    starts = set()
    original = hashing.RangeHasher.hash

    async def record(hasher, request, timeout_s):
        if not request.by_sums:
            starts.add(request.start)
        return await original(hasher, request, timeout_s)

    monkeypatch.setattr(hashing.RangeHasher, "hash", record)
    monkeypatch.setattr(comparison, "RANGE_KEYS", 10)
    monkeypatch.setattr(client_check, "SCRUBBED_KEYS_MIN", 0)
    monkeypatch.setattr(scrubs, "WAIT_S", 0.05)
    return starts


def damage(cluster: Cluster, changes):
    """Damage a row of a follower, and return that replica's statistics."""
    host = cluster.followers[0]
    hosted = host.up.replicas.hosted[1]
    cluster.watch.store_struck(host.label, 1)
    for change in changes:
        hosted.store._writer.execute(f"UPDATE {change} WHERE key = ?", (KEYS[25],))
    return hosted.group.stats


@pytest.mark.deep
def test_replicas_that_agree_hash_only_the_first_range_of_a_full_check(hashed, tmp_path):
    async def scenario(cluster: Cluster) -> None:
        await cluster.client().put(KEYS[30], "leased", ttl=600)
        assert (await create(cluster.client(), tmp_path / "backup.db")).cut.confirmation == (True, "", "")
        assert findings(await check(cluster, read_values=False)) == {}
        assert not hashed

        result = await check(cluster)
        assert (findings(result), result.keys, result.scrub_progress, hashed) == ({}, len(KEYS), 1.0, {b""})

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("difference", ["value", "lease"])
def test_a_difference_is_narrowed_down_to_a_short_range(difference):
    async def scenario(cluster: Cluster) -> None:
        odd = cluster.followers[0]
        if difference == "value":
            corrupt(cluster, odd)
        else:
            cluster.watch.expects_divergence = True
            odd.up.group.machine._layers.leases[KEYS[25]] = 7

        result = await check(cluster)
        assert findings(result) == {odd.name: "DIVERGED"}
        assert (result.ranges, result.keys) == ({odd.name: (KEYS[20], KEYS[30])}, len(KEYS))

    run(scenario, ALERT_ONLY)


@pytest.mark.deep
@pytest.mark.parametrize(
    ("changes", "read_values"),
    [(DAMAGED_VALUE, True), (DAMAGED_ID, True), (DAMAGED_INDEX, True), (DAMAGED_INDEX, False)],
)
def test_damage_is_found_and_is_not_mistaken_for_divergence(changes, read_values):
    async def scenario(cluster: Cluster) -> None:
        stats = damage(cluster, changes)
        assert not (await check(cluster, read_values=read_values)).has_diverged
        assert stats.damaged_stores == 1

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("obstacle", ["error", "no progress", "endless restarts"])
def test_the_values_are_read_if_a_replica_is_not_scrubbed(monkeypatch, obstacle):
    shares = cycle([0.1, 0.3, 0.5, 0.7, 0.9])

    async def restart(*_):
        return ScrubReplicaResponse(state=ScrubReplicaResponse.RUNNING, progress=next(shares))

    async def reject(*_):
        raise errors.RequestFailed(errors.overloaded("the queue of requests"))

    async def scenario(cluster: Cluster) -> None:
        if obstacle == "error":
            monkeypatch.setattr(scrubs.Scrubber, "scrub", reject)
        elif obstacle == "endless restarts":
            monkeypatch.setattr(scrubs.Scrubber, "scrub", restart)
        else:
            cluster.followers[0].up.replicas.hosted[1].store.scrub.step = lambda: True

        stats = damage(cluster, DAMAGED_VALUE)
        await check(cluster)
        assert stats.damaged_stores == 1

    monkeypatch.setattr(client_check, "SCRUB_STALL_S", 0.5)
    run(scenario)


@pytest.mark.deep
def test_a_backup_does_not_count_a_damaged_replica_as_a_witness(tmp_path):
    async def scenario(cluster: Cluster) -> None:
        stats = damage(cluster, DAMAGED_INDEX)
        result = await create(cluster.client_through(cluster.must_lead), tmp_path / "backup.db")
        assert (result.cut.confirmation, stats.damaged_stores) == ((True, "", ""), 1)

    run(scenario)
