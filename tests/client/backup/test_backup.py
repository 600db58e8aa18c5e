"""Backups that are created and updated while whole nodes serve requests, split shards and fail."""

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing, nullcontext, suppress
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from ostraka._protocol.position import Position
from ostraka.backup import _database as database
from ostraka.backup import _lease_versions as lease_versions
from ostraka.backup import _pages as pages
from ostraka.backup import _source as source
from ostraka.backup._cuts import NewBackupNeeded, copy_leases
from ostraka.backup.errors import BackupBusy, BackupDamaged, NoSuchCut
from ostraka.backup.job import BackupRejected, EstimatedExpiries, Observer, Result
from ostraka.backup.model import Cut
from ostraka.backup.reader import BackupReader
from ostraka.backup.restore import restore
from ostraka.backup.update import follow_backup, update_backup
from ostraka.backup.verification import verify
from ostraka.errors import Compacted, OstrakaError, Retryable
from ostraka.txn import Increment, Put
from ostraka.v1.common_pb2 import Position as WirePosition
from ostraka_server.base.config import History
from ostraka_server.replica.shard.checkpoint.holds import Holds
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.services.cluster.backups import last_backup_s
from tests.client.backup.files import shop, sql
from tests.simulation.clock import BEGIN_MS
from tests.simulation.stack.helpers.backups import create, create_stale, directly, update, values_of_cuts
from tests.simulation.stack.scenarios import recovery
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient, run
from tests.tiers import quick_and_deep

pytestmark = pytest.mark.simulation

ACCOUNTS = [b"account/%02d" % number for number in range(12)]
BALANCE = 100
SHORT_HISTORY = History(revisions=1000)


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "PAGE_KEYS", 500)
    monkeypatch.setattr(lease_versions, "UNLISTED_PAGE_KEYS", 2)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "backup.db"


class Follower:
    """Runs `follow_backup` in a client of its own, and collects its reports."""

    def __init__(self, cluster: Cluster, client: SimulatedClient, path: Path, interval: float) -> None:
        self._cluster = cluster
        self.results: list[Result] = []
        self.errors: list[Exception] = []
        self.replacements: list[Cut] = []
        observer = Observer(retrying=self.errors.append, replaced=self.replacements.append)
        following = follow_backup(
            client, path, self.results.append, interval=interval, observer=observer, run_blocking=directly
        )
        self.task = client.process.start(following)

    async def add_cuts(self, count: int, within_s: float = 60.0) -> None:
        """Wait for more cuts. Raises the error that has ended the follower."""
        goal = len(self.results) + count
        await self._cluster.until(lambda: len(self.results) >= goal or self.task.done(), within_s)
        if self.task.done():
            self.task.result()

    async def stop(self) -> None:
        self.task.cancel()
        with suppress(asyncio.CancelledError):
            await self.task


def before_each_page(monkeypatch: pytest.MonkeyPatch, read: str, action: Callable[[], Awaitable[object]]) -> None:
    """Run `action` before each call of a function that reads a page of rows or changes."""
    original = getattr(pages, read)

    async def reading(*arguments: Any) -> Any:
        await action()
        return await original(*arguments)

    monkeypatch.setattr(pages, read, reading)


def directory_of(path: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in path.parent.iterdir()}


async def check_cuts(client: SimulatedClient, path: Path) -> None:
    """Compare every cut of the file with the cluster's history."""
    with BackupReader(path) as backup:
        verify(backup)
        for cut in backup.cuts():
            expected = [tuple(kv) async for kv in client.range(revision=cut.position)]
            assert [row[:5] for row in backup.rows(cut)] == expected, f"cut {cut.number}"


async def recorded_ms(cluster: Cluster) -> int:
    await cluster.sleep(1.0)
    (seconds,) = {last_backup_s(group) for group in cluster.groups(SYSTEM_GROUP)}
    return round(1000 * seconds)


# Consistency


async def transfer(client: SimulatedClient, random: Random) -> None:
    """Move money between random accounts forever, and create and delete other keys."""
    while True:
        (payer, payee), amount = random.sample(ACCOUNTS, 2), random.randint(1, 50)
        with suppress(OstrakaError):
            await client.txn(then=[Increment(payer, -amount), Increment(payee, amount)])
            if amount < 10:
                await (client.put(payer + b"/note", b"%d" % amount) if amount % 3 else client.delete(payer + b"/note"))
        await client.process.clock.sleep(random.uniform(0, 0.1))


async def position_shard_by_shard(client: SimulatedClient) -> Position:
    position = WirePosition()
    for shard in (await source.describe(client)).shards:
        scan = client.range(shard.start, shard.end or None, limit=1)
        await scan.page()
        position.parts.add(start=shard.start, revision=scan.revision)
    return Position(position)


def totals_under_faults(path: Path, seed: int, *, kills: int = 2, is_shard_by_shard: bool = False) -> list[int]:
    """Back up a bank while its shards are split and their leaders are killed. Return the total of each cut."""

    async def scenario(cluster: Cluster) -> None:
        admin, copier, random = cluster.client(timeout=30), cluster.client(timeout=1), cluster.random
        if is_shard_by_shard:
            copier.position = partial(position_shard_by_shard, copier)
        await admin.txn(then=[Put(account, str(BALANCE)) for account in ACCOUNTS])
        first, *later = random.sample(ACCOUNTS[2:-1], 1 + kills)
        await admin.split(first)
        tellers = [cluster.client() for _ in range(3)]
        transfers = [each.process.start(transfer(each, Random(random.random()))) for each in tellers]
        await cluster.sleep(0.2)
        await create(copier, path)
        follower = Follower(cluster, copier, path, interval=0.1)
        for key in later:
            await follower.add_cuts(5)
            await admin.split(key)
            await cluster.sleep(random.uniform(0, 0.3))
            victim = cluster.leader_of(random.choice(cluster.group_numbers)) or cluster.nodes[0]
            victim.kill(power_loss=random.random() < 0.5)
            await follower.add_cuts(2)
            victim.start()
        await follower.add_cuts(5)
        await follower.stop()
        for task in transfers:
            task.cancel()
        await check_cuts(admin, path)
        assert len(follower.results[-1].cut.shards) == 2 + kills
        assert sum(result.cut.changes for result in follower.results) > 5

    run(scenario, seed=seed)
    return [sum(int(values[account]) for account in ACCOUNTS) for values in values_of_cuts(path)]


@pytest.mark.deep
def test_every_cut_has_the_same_total_while_shards_split_and_leaders_are_killed(path: Path) -> None:
    assert set(totals_under_faults(path, seed=1)) == {BALANCE * len(ACCOUNTS)}


@pytest.mark.deep
def test_a_cut_that_is_taken_shard_by_shard_has_a_wrong_total(tmp_path: Path) -> None:
    runs = (totals_under_faults(tmp_path / f"{seed}.db", seed, kills=0, is_shard_by_shard=True) for seed in range(9))
    assert any(total != BALANCE * len(ACCOUNTS) for totals in runs for total in totals)


@pytest.mark.deep
@pytest.mark.parametrize("size", quick_and_deep([1], [3]))
def test_pages_that_end_inside_a_revision_continue_after_splits_and_leader_kills(path: Path, monkeypatch, size) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, keys = cluster.client(timeout=30), [b"%03d" % number + bytes(900) for number in range(120)]
        splits = [b"090", b"010", b"060", b"030"]

        async def disturb() -> None:
            calls.append(None)
            if splits and len(calls) % 2 == 0:
                await client.split(splits.pop())
                if size > 1:
                    (leader := cluster.must_lead).kill()
                    cluster.after(3.0, leader.start)
                    await cluster.sleep(3.5)

        calls = list[None]()
        await client.put_many((key, "old") for key in keys)
        await create(client, path)
        await client.delete(keys[5], end=keys[-5])
        await client.put_many((key, "new") for key in keys[::7])
        before_each_page(monkeypatch, "_read_changes", disturb)
        await update(client, path)
        assert not splits
        for changes in 0, 1, 2:
            await client.put_many((key, "newest") for key in keys[:changes])
            assert (await update(client, path)).cut.changes == changes
        await check_cuts(client, path)

    run(scenario, size=size)


# Compaction


class Load:
    """Writes 600 revisions at a time to one shard, and remembers the state at the end of each round."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._client = cluster, cluster.client(timeout=20)
        self.states: list[dict[bytes, bytes]] = []

    async def write(self, rounds: int = 1) -> None:
        for _ in range(rounds):
            self.states.append({b"%03d" % number: b"%d" % len(self.states) for number in range(600)})
            await self._client.put_many(self.states[-1])
            await self._cluster.sleep(4.0)


def back_up_with_short_history(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, load = cluster.client(), Load(cluster)
        await cluster.sleep(15.0)  # A new leader does not compact.
        await load.write()
        before_each_page(monkeypatch, "_read_rows", partial(load.write, 2))
        await create(client, path)
        await cluster.sleep(10.0)  # No command holds the cut, which is more than 1,000 revisions old.
        follower = Follower(cluster, client, path, interval=20.0)
        expected = [load.states[0], *[load.states[-1]] * 4]
        await follower.add_cuts(4, within_s=70.0)  # The hold that `create` has left expires meanwhile.
        for _ in range(2):
            await load.write(4)
            expected.append(load.states[-1])
            await follower.add_cuts(1)
        await follower.stop()
        assert values_of_cuts(path) == expected
        assert cluster.must_lead.up.group.machine.compact_revision >= follower.results[0].cut.highest_revision

    run(scenario, size=1, history=SHORT_HISTORY)


@pytest.mark.deep
def test_a_backup_completes_and_follows_without_a_gap_if_the_history_is_short(path: Path, monkeypatch) -> None:
    back_up_with_short_history(path, monkeypatch)


@pytest.mark.deep
def test_the_same_backup_fails_and_leaves_no_file_if_the_leader_ignores_holds(path: Path, monkeypatch) -> None:
    monkeypatch.setattr(Holds, "oldest", lambda self: None)
    with pytest.raises(Compacted) as raised:
        back_up_with_short_history(path, monkeypatch)
    assert "create the backup again" in raised.value.__notes__[0]
    assert not directory_of(path)


@pytest.mark.deep
def test_a_gap_in_the_history_needs_a_new_backup_and_changes_nothing(path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        created, before = await create(client, path), directory_of(path)
        await client.put_many((key, key) for key in "abc")
        await client.compact(await client.position())
        with pytest.raises(NewBackupNeeded, match=r"has a gap.*new backup is needed"):
            await update(client, path)
        with pytest.raises(NewBackupNeeded, match="has a gap"):
            await Follower(cluster, client, path, interval=1.0).add_cuts(1)
        assert (directory_of(path), await recorded_ms(cluster)) == (before, created.cut.time_ms)

    run(scenario, size=1)


# Outages


@pytest.mark.deep
def test_a_follower_waits_for_a_cluster_that_is_down_for_minutes(path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (node,) = cluster.client(), cluster.nodes
        await create(client, path)
        follower = Follower(cluster, cluster.client(), path, interval=5.0)
        await follower.add_cuts(1)
        await client.put("key", "before the outage")
        node.kill()
        with pytest.raises(Retryable):
            await update(client, path)
        await cluster.sleep(120.0)
        node.start()
        await follower.add_cuts(1)
        await follower.stop()
        assert follower.errors and values_of_cuts(path) == [{}, {}, {b"key": b"before the outage"}]

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("outage_s", [30.0, 100.0])
def test_a_backup_that_has_started_retries_for_a_minute(path: Path, monkeypatch, outage_s: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (node,), outages = cluster.client(), cluster.nodes, [outage_s]

        async def stop_once() -> None:
            if outages:
                node.kill()
                cluster.after(outages.pop(), node.start)

        await client.put("key", "value")
        before_each_page(monkeypatch, "_read_rows", stop_once)
        if outage_s < 60:
            await create(client, path)
            assert values_of_cuts(path) == [{b"key": b"value"}]
        else:
            with pytest.raises(Retryable):
                await create(client, path)
            assert not directory_of(path)

    run(scenario, size=1)


@pytest.mark.deep
def test_a_follower_verifies_its_file_again_after_an_interval(path: Path, monkeypatch) -> None:
    monkeypatch.setattr("ostraka.backup.update.VERIFY_INTERVAL_S", 10.0)

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("key", "value")
        await create(client, path)
        follower = Follower(cluster, cluster.client(), path, interval=4.0)
        await follower.add_cuts(4)
        sql(path, "update kv set value = cast('other' as blob)")
        await follower.add_cuts(2)
        with pytest.raises(BackupDamaged):
            await follower.add_cuts(1)

    run(scenario, size=1)


@pytest.mark.deep
def test_a_follower_waits_for_a_query_and_continues_in_a_replaced_file(path: Path, monkeypatch) -> None:
    monkeypatch.setattr(database, "LOCK_WAIT_S", 0.0)

    async def scenario(cluster: Cluster) -> None:
        client, replacements = cluster.client(), list[Path]()

        async def replace_file() -> None:
            if replacements:
                await client.put("key", "value")
                await create(client, replacements.pop(), overwrite=True)

        before_each_page(monkeypatch, "_read_changes", replace_file)
        await create(client, path)
        follower = Follower(cluster, cluster.client(), path, interval=1.0)
        with closing(sqlite3.connect(path, isolation_level=None)) as query:
            query.executescript("BEGIN; SELECT * FROM cuts")
            await cluster.sleep(3.0)
            assert not follower.results and isinstance(follower.errors[0], BackupBusy)
        await follower.add_cuts(1)
        replacements.append(path)
        await follower.add_cuts(2)
        await follower.stop()
        assert values_of_cuts(path) == [{b"key": b"value"}] * 3
        assert [cut.number for cut in follower.replacements] == [1]

    run(scenario, size=1)


@pytest.mark.deep
def test_the_history_is_held_while_an_update_verifies_the_file(path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, verified = cluster.client(), list[int]()
        await client.put("key", "value")
        await create(client, path)

        async def slowly(operation: Callable[[], Any]) -> Any:
            result = operation()
            if verified:
                verified.clear()
                for _ in range(1200):
                    await client.put("key", "changed")
                await cluster.sleep(90.0)  # The hold that `create` has left behind expires.
                await client.put("key", "last")
                await cluster.sleep(10.0)
            return result

        observer = Observer(verifying=lambda rows: nullcontext(verified.append))
        await update_backup(client, path, observer=observer, run_blocking=slowly)
        assert values_of_cuts(path) == [{b"key": b"value"}, {b"key": b"last"}]

    run(scenario, size=1, history=SHORT_HISTORY)


def test_a_backup_is_complete_even_if_the_cluster_cannot_record_it(path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        async def stop_after_commit(operation: Callable[[], Any]) -> Any:
            result = operation()
            if path.name in directory_of(path):
                cluster.nodes[0].kill()
            return result

        assert not (await create(cluster.client(), path, run_blocking=stop_after_commit)).is_recorded
        assert values_of_cuts(path) == [{}]

    run(scenario, size=1)


# The cluster's identity


@pytest.mark.deep
@pytest.mark.parametrize("read", ["_read_rows", "_read_changes"])
def test_a_page_from_another_cluster_ends_the_backup_and_changes_nothing(path: Path, monkeypatch, read: str) -> None:
    async def from_another_cluster(*arguments: Any) -> Any:
        page = await original(*arguments)
        page.header.cluster ^= 1
        return page

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await create(client, path)
        await client.put("key", "value")
        before = directory_of(path)
        monkeypatch.setattr(pages, read, from_another_cluster)
        with pytest.raises(NewBackupNeeded, match="another cluster"):
            await (create if read == "_read_rows" else update)(client, path)
        assert directory_of(path) == before

    original = getattr(pages, read)
    run(scenario, size=1)


@pytest.mark.deep
def test_an_earlier_cut_can_be_restored(path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await cluster.sleep(5.0)
        with BackupReader(shop(path)) as backup:
            await restore(client, backup, cut=next(backup.cuts()), wall=cluster.nodes[0].wall)
        assert [kv.value async for kv in client.range(prefix="orders/")] == [b"new", b"007"]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_cluster_that_was_restored_from_the_file_neither_updates_nor_replaces_it(path: Path) -> None:
    async def original(cluster: Cluster) -> None:
        await cluster.client().put("key", "value")
        await create(cluster.client(), path)

    async def restored(cluster: Cluster) -> None:
        client, before = cluster.client(), directory_of(path)
        await cluster.sleep(5.0)
        with BackupReader(path) as backup:
            await restore(client, backup, wall=cluster.nodes[0].wall)
        with pytest.raises(NewBackupNeeded, match=r"belongs to cluster 'simulated'.*lead to cluster 'simulated'"):
            await update(client, path)
        with pytest.raises(BackupRejected, match="--overwrite"):
            await create(client, path)
        assert directory_of(path) == before
        await create(client, path, overwrite=True)
        assert (await update(client, path)).cut.number == 2

    run(original, size=1, seed=1)
    run(restored, size=1, seed=2)


@pytest.mark.deep
def test_a_recovery_ends_the_backup_even_if_it_has_kept_the_latest_cut(path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (_, *lost) = cluster.client(timeout=20), cluster.nodes
        await client.put("key", "value")
        await create(client, path)
        follower = Follower(cluster, cluster.client(), path, interval=2.0)
        await follower.add_cuts(1)
        recovery.lose(cluster, *lost)
        await recovery.recover(cluster, lost)
        with pytest.raises(NewBackupNeeded, match="ostraka recover"):
            await follower.add_cuts(1)
        with pytest.raises(NewBackupNeeded, match="ostraka recover"):
            await update(client, path)
        await create(client, path, overwrite=True)
        assert (await update(client, path)).cut.keys == 1

    recovery.run(scenario)


@pytest.mark.deep
def test_a_backup_from_before_a_recovery_is_not_replaced(path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (survivor, *lost) = cluster.client(timeout=20), cluster.nodes
        await create(client, path)
        recovery.lose(cluster, *lost)
        await create_stale(client, [survivor.address], rescued := path.with_name("rescued.db"))
        await recovery.recover(cluster, lost)
        before = directory_of(path)
        for each in (path, rescued):
            with pytest.raises(BackupRejected, match=r"`ostraka recover`.*--overwrite"):
                await create(client, each)
        assert directory_of(path) == before

    recovery.run(scenario)


@pytest.mark.deep
def test_a_stale_backup_of_another_node_is_not_replaced(path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (first, second, _) = cluster.client(), cluster.nodes
        await create_stale(client, [first.address], path)
        with pytest.raises(BackupRejected, match=f"stale backup of node {first.name}.*--overwrite"):
            await create_stale(client, [second.address], path)
        await create_stale(client, [first.address], path)
        assert (await create(client, path)).cut.consistent

    run(scenario)


@pytest.mark.deep
def test_a_cut_that_is_added_while_a_new_backup_is_created_is_not_discarded(path, monkeypatch):
    async def scenario(cluster):
        client = cluster.client()
        await client.put("key", "old")
        await create(client, path)
        await client.put("key", "new")

        async def copy_leases_during_an_update(*arguments):
            await update(client, path)
            await copy_leases(*arguments)

        monkeypatch.setattr("ostraka.backup.create.copy_leases", copy_leases_during_an_update)
        with pytest.raises(BackupRejected, match=r"has 2 cuts.*--overwrite"):
            await create(client, path)
        assert values_of_cuts(path) == [{b"key": b"old"}, {b"key": b"new"}]
        assert list(directory_of(path)) == [path.name]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_backup_whose_description_is_damaged_is_not_replaced(path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        sql(shop(path), "update cuts set keys = 0 where cut = 3")
        before = directory_of(path)
        with pytest.raises(BackupRejected, match=r"is a damaged backup.*--overwrite"):
            await create(client, path)
        assert directory_of(path) == before
        await create(client, path, overwrite=True)

    run(scenario, size=1)


@pytest.mark.deep
def test_a_stale_backup_needs_no_quorum_and_does_not_count_as_a_backup(path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (*lost, survivor), stale = cluster.client(), cluster.nodes, path.with_name("stale.db")
        created = await create(client, path)
        await client.split("m")
        await client.put_many({"a": "1", "z": "2"})
        await client.put("expiring", "3", ttl=500)
        await create_stale(client, [survivor.address], stale)
        assert await recorded_ms(cluster) == created.cut.time_ms
        for host in lost:
            host.kill()
        endpoints = [host.address for host in cluster.nodes]
        with pytest.raises(BackupRejected, match="is a consistent backup"):
            await create_stale(client, endpoints, path)
        result = await create_stale(client, endpoints, stale)
        assert (result.source.node, result.cut.consistent, result.cut.leases) == (survivor.name, False, 1)
        assert values_of_cuts(stale) == [{b"a": b"1", b"expiring": b"3", b"z": b"2"}]
        with pytest.raises(NewBackupNeeded, match="--stale"):
            await update(client, stale)

    run(scenario)


# Leases and time


@pytest.mark.scaled
@pytest.mark.parametrize("is_update", [False, True])
def test_leases_have_the_remaining_time_of_the_cut_or_10_seconds(path: Path, monkeypatch, is_update: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, list_leases = cluster.client(), source.leases
        if is_update:
            await create(client, path)

        async def list_late(client: SimulatedClient) -> Any:
            await cluster.sleep(8.0)
            async for page in list_leases(client):
                yield page

        await client.put("ending", "", ttl=25)
        await client.put("lasting", "", ttl=100)
        await client.put("permanent", "")
        await cluster.sleep(20.0)
        monkeypatch.setattr(source, "leases", list_late)
        await (update if is_update else create)(client, path)
        assert await client.get("ending") is None
        with BackupReader(path) as backup:
            remaining = {lease.id: round(lease.remaining_ms / 1000) for lease in backup.leases(backup.latest)}
            found = {row[0]: remaining.get(row[5]) for row in backup.rows(backup.latest)}
        assert found == {b"ending": 10, b"lasting": 80, b"permanent": None}

    run(scenario, size=1)


DAY_S = 86_400


@pytest.mark.deep
@pytest.mark.parametrize("kind", ["create", "stale", "update", "follow"])
def test_no_key_that_still_exists_gets_a_shorter_expiry(path: Path, monkeypatch, kind: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        if kind in ("update", "follow"):
            await create(client, path)

        for key in ("deleted", "expire", "moved", "permanent", "recreated", "rewritten", "split", "untouched"):
            await client.put(key, "", ttl=30 * DAY_S)
        shared = client.lease(ttl=30 * DAY_S)
        successor = client.lease(ttl=40 * DAY_S)
        await shared.grant()
        await successor.grant()
        for key in ("shared/1", "shared/2", "shared/3"):
            await client.put(key, "", lease=shared)

        async def change_the_keys() -> None:
            await client.delete("deleted")
            await client.expire("expire", 31 * DAY_S)
            await client.put("moved", "", lease=successor)
            await client.put("permanent", "")
            await client.delete("recreated")
            await client.put("recreated", "", ttl=32 * DAY_S)
            await client.put("rewritten", "", ttl=33 * DAY_S)
            await client.put("shared/1", "", ttl=34 * DAY_S)
            await client.put("shared/2", "", lease=successor)
            await shared.revoke()
            if kind != "stale":  # A split makes a stale backup fail.
                await client.split("sp")
            await client.put("split", "", ttl=35 * DAY_S)

        def listing_late(list_leases: Callable[..., Any]) -> Callable[..., Any]:
            async def listing(*arguments: Any) -> Any:
                await change_the_keys()
                async for page in list_leases(*arguments):
                    yield page
                await client.put("rewritten", "", ttl=33 * DAY_S)  # Its new lease is not listed either.

            return listing

        monkeypatch.setattr(source, "leases", listing_late(source.leases))
        monkeypatch.setattr("ostraka.backup.create.node_leases", listing_late(source.node_leases))
        if kind == "follow":
            follower = Follower(cluster, client, path, interval=3600)
            await follower.add_cuts(1)
            await follower.stop()
            (result,) = follower.results
        elif kind == "stale":
            result = await create_stale(client, [cluster.nodes[0].address], path)
        else:
            result = await (update if kind == "update" else create)(client, path)

        days = {key.decode(): round(left_s / DAY_S) for key, left_s in seconds_left(path).items()}
        assert days == {
            **{"deleted": 0, "expire": 31, "moved": 40, "permanent": 366, "recreated": 32, "rewritten": 33},
            **{"shared/1": 40, "shared/2": 40, "shared/3": 40, "split": 35, "untouched": 30},
        }
        assert result.estimated == EstimatedExpiries(current=7, longest=1, deleted=2)

    run(scenario, size=1)


def seconds_left(path: Path) -> dict[bytes, float]:
    """Return the remaining time of each key of the latest cut that has a lease."""
    with BackupReader(path) as backup:
        verify(backup)
        remaining_ms = {lease.id: lease.remaining_ms for lease in backup.leases(backup.latest)}
        return {row[0]: remaining_ms[row[5]] / 1000 for row in backup.rows(backup.latest) if row[5]}


@pytest.mark.deep
def test_an_update_keeps_the_recorded_expiry_of_a_key_that_changes_after_its_cut(path: Path, monkeypatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        list_leases = source.leases
        await client.put_many(dict.fromkeys(("deleted", "longer", "shorter"), ""), ttl=1000)
        await create(client, path)
        await cluster.sleep(20.0)

        async def list_late(client: SimulatedClient) -> Any:
            await client.delete("deleted")
            await client.put("longer", "", ttl=2000)
            await client.put("shorter", "", ttl=100)
            await cluster.sleep(8.0)
            async for page in list_leases(client):
                yield page

        monkeypatch.setattr(source, "leases", list_late)
        await update(client, path)
        assert seconds_left(path) == pytest.approx({b"deleted": 980, b"longer": 2000, b"shorter": 980}, abs=2)

    run(scenario, size=1)


@pytest.mark.deep
def test_a_stale_backup_records_the_longest_ttl_if_the_quorum_is_lost_meanwhile(path: Path, monkeypatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(timeout=2)
        await client.put("session", "", ttl=DAY_S)
        await cluster.sleep(1.0)

        async def list_without_a_quorum(*arguments: Any) -> Any:
            await client.put("session", "", ttl=DAY_S)
            await cluster.sleep(1.0)
            for host in cluster.nodes[1:]:
                host.kill()
            async for page in source.node_leases(*arguments):
                yield page

        monkeypatch.setattr("ostraka.backup.create.node_leases", list_without_a_quorum)
        result = await create_stale(client, [cluster.nodes[0].address], path)
        assert (seconds_left(path), result.estimated) == ({b"session": 366 * DAY_S}, EstimatedExpiries(longest=1))

    run(scenario)


@pytest.mark.deep
def test_the_time_of_a_cut_comes_from_the_cluster_unless_that_is_behind(path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, wall = cluster.client(), cluster.nodes[0].wall
        wall.put(7200)
        before, first = wall.unix_ms(), await create(client, path)
        assert before <= first.cut.time_ms <= wall.unix_ms()
        assert first.is_recorded and await recorded_ms(cluster) == first.cut.time_ms
        right = SimpleNamespace(unix_ms=lambda: BEGIN_MS + 7_200_000 + int(1000 * cluster.now))
        await cluster.sleep(10)
        for offset_s in (-3600, 3600, 10**7, -(10**7)):  # The clock is behind, right, ahead and right again.
            wall.put(offset_s)
            cut = (await update(client, path, wall=right)).cut
            assert (abs(cut.time_ms - right.unix_ms()) < 1000) == (offset_s != 10**7)
            await cluster.sleep(10)
        assert cut.time_ms == await recorded_ms(cluster)
        with BackupReader(path) as backup, patch("ostraka.backup.reader.SystemWallClock", lambda: right):
            assert [backup.cut(at_ms=right.unix_ms() - 1000 * age_s).number for age_s in (5, 35)] == [5, 2]
            with pytest.raises(NoSuchCut, match="clock"):
                backup.cut(at_ms=right.unix_ms() - 15_000)

    run(scenario, size=1)
