"""Imports from etcd into whole nodes: the result, interruptions, races, watches and backups."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from ostraka._core.state.base import core_of
from ostraka._protocol.tokens import Secret
from ostraka.backup import _restore_import as restore_import
from ostraka.backup import _restore_steps as restore_steps
from ostraka.backup._restore_steps import Steps
from ostraka.errors import Compacted, NodeNotReady, RestoreRejected, Status
from ostraka.v1.access_pb2 import READ, WRITE, AccessGrant
from ostraka.v1.exchange_pb2 import Command
from ostraka_cli.etcd.check import Checked, check_import
from ostraka_cli.etcd.connection import Login, SourceError, SourceUnavailable
from ostraka_cli.etcd.importer import Imported, ImportIncomplete, ImportRejected, abandon_import, import_etcd
from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.http.probes import Probes
from ostraka_server.node.etcd_ports import etcd_api
from ostraka_server.rules.machine import restore
from ostraka_server.wire import etcd_pb2 as pb
from tests.cli.etcd.fake_etcd import MEMBERS, FakeEtcd
from tests.simulation.stack.helpers.access_setup import new_user, token_of, turn_on
from tests.simulation.stack.helpers.backups import before_each_step, create, create_stale, restore_into, write_backup
from tests.simulation.stack.helpers.etcd_streams import Port, Stream, WatchStream, enabled
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation

SHORT, KEYLESS, NEGATIVE = 1, 2, -3
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


class Killed(Exception):
    """Ends the command without letting it clean up."""


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restore_steps, "BATCH_BYTES_MAX", 2048)
    monkeypatch.setattr(restore, "DISCARDED_MAX", 5)


@pytest.fixture
def etcd() -> FakeEtcd:
    etcd = FakeEtcd(revision=500)
    etcd.leases = {SHORT: (15, 7), KEYLESS: (600, 300), NEGATIVE: (3600, 3000)}
    for number in range(14):
        etcd.put(b"k%d" % (number % 9), b"%d" % number * 200)
    etcd.put(b"\0", lease=SHORT)
    etcd.put(b"\xff\xfe", lease=NEGATIVE)
    return etcd


def import_from(cluster: Cluster, etcd: FakeEtcd, login: Login | None = None) -> Awaitable[Imported]:
    client = cluster.client()
    return import_etcd(client, etcd.client(core_of(client).clock, login))


async def check_imported(cluster: Cluster, etcd: FakeEtcd) -> None:
    await cluster.client(timeout=20).count()
    port = Port(cluster, cluster.alive[0], cluster.token or "")
    response = await port.call("Range", **ALL_KEYS)
    assert list(response.kvs) == [kv for _, kv in sorted(etcd.kvs.items())]
    assert response.header.revision > etcd.revision
    assert {lease.ID for lease in (await port.call("LeaseLeases")).leases} == set(etcd.leases)


async def check_closed(cluster: Cluster) -> None:
    with pytest.raises(NodeNotReady, match="ostraka etcd import"):
        await cluster.client(timeout=1).get("e/k1", serializable=True)
    with pytest.raises(EtcdError) as failure:
        await Port(cluster, cluster.alive[0]).call("Range", serializable=True, **ALL_KEYS)
    assert failure.value.code == Status.UNAVAILABLE


@contextmanager
def killed_after(steps: int) -> Iterator[None]:
    """Kill the command after it has sent this number of steps, without letting it see the last response."""
    write, sent = Steps.write, count(1)

    async def write_or_die(self: Steps, command: Command, key: bytes) -> Any:
        number = next(sent)
        response = await write(self, command, key) if number <= steps else None
        if number >= steps:
            raise Killed
        return response

    with patch.object(Steps, "write", write_or_die), patch.object(restore_import, "IN_FLIGHT_MAX", 1):
        yield


def once_before(step: str, action: Callable[[], Any]) -> Any:
    pending = [action]

    async def hook(name: str) -> None:
        if name == step and pending and isinstance(result := pending.pop()(), Awaitable):
            await result

    return before_each_step(hook)


async def interrupt(cluster: Cluster, etcd: FakeEtcd, steps: int = 3) -> None:
    with killed_after(steps), pytest.raises(Killed):
        await import_from(cluster, etcd)


@pytest.mark.deep
def test_keys_and_leases_are_kept_and_the_application_can_renew_them(etcd: FakeEtcd) -> None:
    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        grants = [AccessGrant(permission=each, start=b"e/", end=b"e0") for each in (READ, WRITE)]
        await turn_on(cluster, *new_user("app", grants))
        etcd.unlisted = {NEGATIVE}
        with once_before("restore_finish", lambda: cluster.sleep(20.0)):
            imported = await import_from(cluster, etcd)
        assert imported == Imported(11, 3, etcd.revision, etcd.revision + 1_000_000)
        await check_imported(cluster, etcd)
        assert await import_from(cluster, etcd) == imported, "the last response may have been lost"

        port = Port(cluster, cluster.nodes[0], token_of("app"))
        for lease, (granted, remaining) in etcd.leases.items():
            found = await port.call("LeaseTimeToLive", ID=lease)
            assert (found.grantedTTL, found.TTL) == (granted, remaining)

        async def renewals() -> Any:
            for lease in (KEYLESS, NEGATIVE):
                yield pb.LeaseId(ID=lease)

        await (stream := Stream(port, "LeaseKeepAlive", renewals())).task
        assert [response.TTL for response in stream.responses] == [600, 3600]
        await port.call("Put", key=b"k0", lease=KEYLESS)
        await cluster.sleep(9.0)
        assert not (await port.call("Range", key=b"\0")).kvs
        with pytest.raises(ImportRejected, match=r"at revision 516 has completed, and the prefix 'e/' is not empty"):
            await import_from(cluster, etcd)

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
@pytest.mark.parametrize("abandons", [False, True])
def test_a_crash_after_any_step_serves_nothing_and_can_be_repaired(etcd: FakeEtcd, abandons: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (host,) = await enabled(cluster), cluster.nodes
        for steps in count(1):
            await interrupt_with_everything(cluster)
            etcd.put(b"k1", b"changed %d" % steps)
            etcd.delete(b"k2" if steps == 1 else b"new %d" % (steps - 1))
            etcd.put(b"new %d" % steps)
            with killed_after(steps), pytest.raises(Killed):
                await (abandon_import(cluster.client()) if abandons else import_from(cluster, etcd))
            host.kill(power_loss=True)
            host.start()
            await cluster.until_serves(host)
            if not (await Steps(client).state(b"e/")).closed:
                break
            await check_closed(cluster)
        assert steps >= (4 if abandons else 7)
        await check_imported(cluster, FakeEtcd() if abandons else etcd)
        assert not await abandon_import(client)

    async def interrupt_with_everything(cluster: Cluster) -> None:
        def die() -> None:
            raise Killed

        with once_before("restore_finish", die), pytest.raises(Killed):
            await import_from(cluster, etcd)

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_an_import_continues_through_failures_of_both_clusters(etcd: FakeEtcd) -> None:
    async def scenario(cluster: Cluster) -> None:
        shard, seen = (await (await enabled(cluster)).etcd_status()).shard, set[str]()
        await interrupt(cluster, etcd)

        async def disturb(step: str) -> None:
            if step not in seen:
                seen.add(step)
                etcd.token, etcd.down = etcd.token + 1, {MEMBERS[len(seen) % 2]}
                await cluster.until(lambda: all(cluster.serving), 20.0)
                host = cluster.leader_of(shard)
                cluster.after(0.002, host.kill)
                cluster.after(3.0, host.start)

        etcd.password = "secret"
        with before_each_step(disturb):
            await import_from(cluster, etcd, Login("root", Secret("secret")))
        await cluster.until(lambda: all(cluster.serving), 20.0)
        await check_imported(cluster, etcd)

    run(scenario, etcd=True)


@pytest.mark.deep
def test_a_write_to_etcd_fails_the_import_but_an_expiry_does_not(etcd: FakeEtcd) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await enabled(cluster)
        etcd.before_request = lambda: etcd.put(b"busy")
        with pytest.raises(SourceError, match="'busy' was written"):
            await import_from(cluster, etcd)
        assert await client.count() == 0, "a writer that is noticed early leaves the prefix open"

        etcd.before_request = lambda: None
        with once_before("restore_import", lambda: etcd.delete(b"k0")), pytest.raises(ImportIncomplete, match="'k0'"):
            await import_from(cluster, etcd)
        await check_closed(cluster)

        first = etcd.requests
        etcd.before_request = lambda: etcd.expire(SHORT) if etcd.requests == first + 2 else None
        assert (await import_from(cluster, etcd)).source_revision == etcd.revision - 1
        await cluster.sleep(0.05)
        await check_imported(cluster, etcd)

    run(scenario, size=1, etcd=True)


@pytest.mark.scaled
@pytest.mark.parametrize("own_revision", [0, 5_000_000])
def test_watches_from_before_the_import_get_a_compaction_error(etcd: FakeEtcd, own_revision: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, port = await enabled(cluster), Port(cluster, cluster.nodes[0])
        await Steps(client).write(Command(restore_begin={"key": b"e/", "run": 1, "backup": "b"}), b"e/")
        with pytest.raises(ImportRejected, match="a restore of b has not finished"):
            await abandon_import(client)
        finish = Command(restore_finish={"key": b"e/", "run": 1, "revision": own_revision})
        before = (await Steps(client).write(finish, b"e/")).header.revision
        native = asyncio.ensure_future(anext(aiter(cluster.client(timeout=60).watch(prefix="e/"))))
        await (stream := WatchStream(port)).create(b"k1")
        await stream.create(b"k1", start_revision=max(before, etcd.revision) + 1)
        await cluster.sleep(1.0)

        revision = (await import_from(cluster, etcd)).revision
        assert revision > max(before, etcd.revision)
        with pytest.raises(Compacted):
            await native
        await stream.until(lambda: stream.error or sum(each.canceled for each in stream.responses) == 2)
        assert stream.error is None or stream.error.code == Status.UNAVAILABLE, "clients resume after this error"
        assert not stream.events(0) and all(
            each.header.revision <= before or each.canceled for each in stream.responses
        )

        resumed = WatchStream(port)
        for start in (before + 1, etcd.revision + 1, etcd.revision + len(etcd.leases) + 1):
            watch = (await resumed.create(b"k1", start_revision=start)).watch_id
            assert (await resumed.cancellation(watch)).compact_revision == revision
        watch = (await resumed.create(b"k1", start_revision=revision)).watch_id
        await port.call("Put", key=b"k1")
        await resumed.until(lambda: resumed.revisions(watch) == [revision + 1])

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_an_unfinished_import_is_not_backed_up_and_other_keys_stay_available(etcd: FakeEtcd, tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await enabled(cluster)
        await interrupt(cluster, etcd)
        await client.put("native", "value")
        await client.put("a", "value")
        with pytest.raises(NodeNotReady):
            await create(cluster.client(timeout=2), tmp_path / "backup.db")
        cut = (await create_stale(client, [cluster.nodes[0].address], tmp_path / "stale.db")).cut
        assert (cut.keys, cut.missing) == (2, ((b"e/", b"e0"),))

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_a_node_is_alive_but_not_ready_during_an_import(etcd: FakeEtcd) -> None:
    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        await interrupt(cluster, etcd)
        (host,) = cluster.nodes
        pages = Probes(host.process.call(etcd_api, host.up.node), host.up.node.guard).pages
        assert [(await pages[path]({})).status for path in ("/livez", "/readyz")] == [200, 503]

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_a_restore_during_an_unfinished_import_names_the_remedy(etcd: FakeEtcd, tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        await interrupt(cluster, etcd)
        with pytest.raises(RestoreRejected, match="ostraka etcd import --abandon"):
            await restore_into(cluster, write_backup(tmp_path / "backup.db"))

    run(scenario, size=1, etcd=True)


@pytest.mark.scaled
@pytest.mark.parametrize("step", ["restore_reset", "restore_import", "restore_finish"])
def test_a_stalled_import_cannot_disturb_a_later_one(etcd: FakeEtcd, step: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        other = FakeEtcd()
        other.put(b"other")
        with once_before(step, lambda: import_from(cluster, other)), pytest.raises(Exception, match="restore"):
            await import_from(cluster, etcd)
        await check_imported(cluster, other)

    with patch.object(restore_import, "IN_FLIGHT_MAX", 1):
        run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_a_copy_that_differs_is_not_served(etcd: FakeEtcd) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await enabled(cluster)

        async def add_a_row() -> None:
            rows = {"keys": [b"e/k1"], "values": [b"wrong"], "lease_ids": [0]}
            rows |= {name: [2] for name in ("create_revisions", "mod_revisions", "versions")}
            run = (await Steps(client).state(b"e/")).run
            await Steps(client).write(Command(restore_import={"key": b"e/", "run": run, "rows": rows}), b"e/")

        with once_before("restore_import", add_a_row), pytest.raises(ImportIncomplete, match="the copy differs"):
            await import_from(cluster, etcd)
        await check_closed(cluster)

    with patch.object(restore_import, "IN_FLIGHT_MAX", 1):
        run(scenario, size=1, etcd=True)


@pytest.mark.scaled
@pytest.mark.parametrize(("key", "size"), [(b"long" * 1024, 0), (b"large", (3 << 19) + 1)], ids=["key", "value"])
def test_a_key_that_cannot_be_stored_is_named(etcd: FakeEtcd, key: bytes, size: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        etcd.put(key, bytes(size))
        with pytest.raises(ImportIncomplete, match=f"the key '{key[:5].decode()}.* cannot be stored"):
            await import_from(cluster, etcd)
        await check_closed(cluster)

    run(scenario, size=1, etcd=True)


def check_from(cluster: Cluster, etcd: FakeEtcd) -> Awaitable[Checked]:
    client = cluster.client()
    return check_import(client, etcd.client(core_of(client).clock))


@pytest.mark.deep
def test_a_check_reports_every_obstacle_while_etcd_is_written_to_and_compacted(etcd: FakeEtcd) -> None:
    def write_and_compact() -> None:
        etcd.put(b"busy")
        etcd.compacted = etcd.revision

    async def scenario(cluster: Cluster) -> None:
        for key, size in (("größe", 2 << 20), ("huge", 9 << 20), ("large", 5 << 20), ("l" * 5000, 0)):
            etcd.put(key.encode(), bytes(size))
        etcd.leases |= dict.fromkeys((8, 9), (400 * 86_400, 1))
        etcd.before_request = write_and_compact
        expected = ["0008 has a TTL", "0009 has a TTL", "'größe'", "'huge'", "'large'", "limits.key_bytes_max"]

        for target in ("is not enabled", "is not empty"):
            checked = await check_from(cluster, etcd)
            assert checked.has_writers and len(checked.obstacles) == 1 + len(expected)
            assert all(any(part in each for each in checked.obstacles) for part in (target, *expected))
            await (await enabled(cluster)).put("e/own", "")

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_a_check_changes_nothing_and_finds_no_obstacle_to_an_import_that_succeeds(etcd: FakeEtcd) -> None:
    async def scenario(cluster: Cluster) -> None:
        await enabled(cluster)
        with patch.object(Steps, "write", side_effect=AssertionError):
            checked = await check_from(cluster, etcd)

        size_bytes = sum(len(kv.key) + len(kv.value) for kv in etcd.kvs.values())
        assert checked == Checked(11, 3, size_bytes, expected_seconds=1, has_writers=False, obstacles=[])
        assert (await import_from(cluster, etcd))[:2] == checked[:2]

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_an_unsuitable_cluster_or_source_changes_nothing(etcd: FakeEtcd) -> None:
    async def scenario(cluster: Cluster) -> None:
        with pytest.raises(ImportRejected, match="ostraka etcd enable"):
            await import_from(cluster, etcd)
        client = await enabled(cluster)
        etcd.down = set(MEMBERS)
        with pytest.raises(SourceUnavailable, match=r"etcd1:2379 \(connection refused\), etcd2:2379"):
            await import_from(cluster, etcd)
        etcd.down = set()
        with (
            once_before("restore_reset", lambda: client.put("e/own", "1")),
            pytest.raises(Exception, match="not empty"),
        ):
            await import_from(cluster, etcd)
        with pytest.raises(ImportRejected, match="not empty"):
            await import_from(cluster, etcd)
        assert not await abandon_import(client) and await client.count() == 1

    run(scenario, size=1, etcd=True)
