"""The shard of etcd's API on whole nodes: enabling it, splits, races, faults, large values and restores."""

import asyncio
import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ostraka._protocol.etcd_prefix import PREFIX_KEY, VALUE_BYTES_MAX
from ostraka.backup.create import create_backup
from ostraka.errors import ChangeRejected, DeadlineExceeded, InvalidRequest, RestoreRejected, TooLarge
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.config import Limits, Log, Paxos, Placement, Split
from tests.simulation.stack.helpers.backups import KEYLESS, directly, restore_into, write_backup
from tests.simulation.stack.helpers.prepared_splits import treat_as_large
from tests.simulation.stack.scenarios import recovery
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient, run

pytestmark = pytest.mark.simulation

PREFIX, END = b"etcd/", b"etcd0"


async def starts(client: SimulatedClient) -> list[bytes]:
    return [shard.start for shard in (await client.shards()).shards]


def pinned(cluster: Cluster) -> set[tuple[bytes, bytes]]:
    """Return the key ranges of the pinned replicas."""
    ranges = [group.machine.key_range for number in cluster.group_numbers for group in cluster.groups(number)]
    return {each.range for each in ranges if each.is_pinned}


async def restart(cluster: Cluster, **settings: Any) -> None:
    for host in cluster.nodes:
        host.kill()
        host.config = replace(host.config, **settings)
        host.start()
    await cluster.until(lambda: all(cluster.serving), 10.0)


async def check_never_divided(cluster: Cluster) -> None:
    """Try every kind of split, and check that only the shard after the prefix is divided."""
    client = cluster.client(timeout=20)
    for key in (b"etcd/%d", b"z%d"):
        await asyncio.gather(*(client.put(key % n, bytes(10_000)) for n in range(8)))
    shard = (await client.etcd_status()).shard
    for arguments in ({"key": "etcd/5"}, {"shard": shard}):
        with pytest.raises(InvalidRequest, match="pinned for etcd's API"):
            await client.split(**arguments)
    before = await starts(client)
    await restart(cluster, split=Split(above_bytes=50_000), split_at=(b"etcd/3",))
    await cluster.sleep(8.0)
    added = set(await starts(client)) - set(before)
    assert added and min(added) > END
    assert pinned(cluster) == {(PREFIX, END)}


@pytest.mark.deep
def test_no_split_divides_the_prefix_and_the_splitter_logs_that_once(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client_through(next(host for host in cluster.nodes if not host.leads_group(0)))
        assert not (await client.etcd_status()).enabled
        status = await client.enable_etcd()
        assert [host.up.node.etcd_prefix for host in cluster.nodes] == [PREFIX] * 3
        assert (status.enabled, status.prefix, (await client.enable_etcd()).shard) == (True, PREFIX, status.shard)
        with pytest.raises(ChangeRejected, match="already enabled on the prefix 'etcd/'"):
            await client.enable_etcd("other/")
        assert await starts(client) == [b"", PREFIX, END]
        await check_never_divided(cluster)

    with caplog.at_level(logging.WARNING, "ostraka.group"):
        run(scenario)
    assert 1 <= sum("pinned" in str(vars(record)) for record in caplog.records) <= 3


@pytest.mark.scaled
@pytest.mark.parametrize(("prefix", "expected"), [(b"", [b""]), (b"\0", [b"", b"\1"]), (b"\xff", [b"", b"\xff"])])
def test_a_prefix_at_an_end_of_the_key_space(prefix: bytes, expected: list[bytes]) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        assert (await client.enable_etcd(prefix)).enabled and cluster.nodes[0].up.node.etcd_prefix == prefix
        with pytest.raises(InvalidRequest, match="pinned"):
            await client.split(prefix + b"m")
        await cluster.sleep(5.0)
        assert await starts(client) == expected and len(pinned(cluster)) == 1

    run(scenario, size=1)


@pytest.mark.deep
def test_an_existing_split_inside_the_prefix_is_explained_and_nothing_changes() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.split("etcd/m")
        for prefix in ("etcd/", ""):
            with pytest.raises(ChangeRejected, match="a shard starts at 'etcd/m'"):
                await client.enable_etcd(prefix)
        assert await starts(client) == [b"", b"etcd/m"] and not (await client.etcd_status()).enabled

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("step", ["start", "first split", "second split", "pin"])
def test_either_enabling_or_a_concurrent_split_succeeds(step: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(timeout=20)
        enabling = asyncio.ensure_future(client.enable_etcd())
        groups = 2 + ["start", "first split", "second split", "pin"].index(step)
        await cluster.until(lambda: len(cluster.group_numbers) >= groups or bool(pinned(cluster)), 10.0)
        enabled, split = await asyncio.gather(enabling, client.split("etcd/m"), return_exceptions=True)
        is_enabled = (await client.etcd_status()).enabled
        assert isinstance(split, InvalidRequest) if is_enabled else isinstance(enabled, ChangeRejected)
        assert isinstance(enabled, Exception) != isinstance(split, Exception)
        assert is_enabled == bool(pinned(cluster)) == (b"etcd/m" not in await starts(client))
        assert step not in ("start", "pin") or is_enabled == (step == "pin")

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("after_s", [0.01, 0.05])
def test_enabling_continues_after_the_system_leader_is_killed(after_s: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(timeout=30)
        await client.put("connected", "yes")
        await cluster.until(lambda: cluster.leader_of(0) is not None, 5.0)
        cluster.after(after_s, cluster.leader_of(0).kill)
        await client.enable_etcd()
        assert [host.up.node.etcd_prefix for host in cluster.alive] == [PREFIX] * 2
        assert pinned(cluster) == {(PREFIX, END)}

    run(scenario)


@pytest.mark.deep
def test_the_pins_are_made_to_agree_with_the_stored_prefix() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.split("x")
        await client._core.writer.write(
            Command(pin={"key": b"x"}), b"x", 5.0
        )  # An abandoned request has left this pin.
        await client.enable_etcd()
        await client._core.writer.write(Command(pin={"key": PREFIX, "end": END, "release": True}), PREFIX, 5.0)
        with pytest.raises(InvalidRequest, match="pinned"):
            await client.split("etcd/m")
        await cluster.until(lambda: pinned(cluster) == {(PREFIX, END)}, 5.0)

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("is_lost", [False, True])
def test_the_pin_survives_a_move_and_a_recovery(is_lost: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (n1, n2, n3) = await recovery.paused(cluster), cluster.nodes
        shard = (await client.enable_etcd()).shard
        (n4,) = await recovery.admit(cluster, client, 1)
        await recovery.place(cluster, client, shard, n2, n3, n4)
        assert n4.up.replicas.groups[shard].machine.key_range.is_pinned and n4.up.node.etcd_prefix == PREFIX
        recovery.lose(cluster, *(lost := [n2, n3, n4] if is_lost else [n2, n3]))
        await recovery.recover(cluster, lost, accept_empty=is_lost)
        await cluster.until(lambda: pinned(cluster) == {(PREFIX, END)}, 10.0)
        with pytest.raises(InvalidRequest, match="pinned"):
            await cluster.client(n1.address, timeout=20).split("etcd/m")

    recovery.run(scenario)


@pytest.mark.deep
def test_large_values_are_forwarded_watched_backed_up_and_restored_with_the_pin(tmp_path: Path) -> None:
    path, large = tmp_path / "backup.db", bytes(VALUE_BYTES_MAX)
    defaults: dict[str, Any] = {"limits": Limits(), "log": Log(), "paxos": Paxos()}

    async def back_up(cluster: Cluster) -> None:
        shard = (await cluster.client().enable_etcd()).shard
        await cluster.sleep(1.0)
        client = cluster.client_through(next(host for host in cluster.nodes if shard not in host.stores), timeout=20)
        first = await client.put("etcd/large", large)
        await client.put("etcd/large", large)
        event = await anext(aiter(client.watch(prefix="etcd/", after=first.revision, prev_kv=True, ordered=False)))
        assert event.value == event.prev.value == large
        with pytest.raises(TooLarge):
            await client.put("native", large)
        await client.put("etcd", "before the prefix")
        await create_backup(client, path, run_blocking=directly)

    async def restore(cluster: Cluster) -> None:
        await cluster.sleep(5.0)  # The clock of this simulation starts before the time of the backup.
        await restore_into(cluster, path, split=False)
        client = cluster.client()
        assert (await client.get("etcd/large")).value == large and pinned(cluster) == {(PREFIX, END)}
        await check_never_divided(cluster)

    run(back_up, placement=Placement(replicas=1), **defaults)
    run(restore, size=1, **defaults)


@pytest.mark.deep
def test_a_lease_without_keys_is_restored_where_clients_of_both_apis_find_it(tmp_path: Path) -> None:
    path = write_backup(tmp_path / "backup.db", settings={PREFIX_KEY: PREFIX})

    async def scenario(cluster: Cluster) -> None:
        await restore_into(cluster, path)
        client = cluster.client()
        shard = cluster.nodes[0].up.replicas.groups[(await client.etcd_status()).shard]
        assert shard.machine.lessor.leases.get(KEYLESS) is not None, "etcd's API uses only this shard"
        await client.put("native", "value", lease=KEYLESS)

    run(scenario, size=1)


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("saved", "enabled", "split", "rejection"),
    [
        (PREFIX, PREFIX, None, ""),
        (None, b"", None, ""),
        (PREFIX, b"other/", None, "the cluster has it on b'other/'"),
        (PREFIX, None, b"etcd/m", "starts at b'etcd/m'"),
    ],
)
def test_a_restore_into_a_prepared_cluster(
    tmp_path: Path, saved: bytes | None, enabled: bytes | None, split: bytes | None, rejection: str
) -> None:
    path = write_backup(tmp_path / "backup.db", settings={} if saved is None else {PREFIX_KEY: saved})

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await (client.split(split) if enabled is None else client.enable_etcd(enabled))
        if rejection:
            with pytest.raises(RestoreRejected, match=rejection):
                await restore_into(cluster, path)
            await client.put("still", "open")
        else:
            await restore_into(cluster, path)
            assert await starts(client) == ([b"", PREFIX, END, b"m"] if saved else [b""])
            assert (await client.etcd_status()).prefix == enabled and await client.get("n00")

    run(scenario, size=1)


async def delay_splits(cluster: Cluster, seconds: float) -> None:
    """Make the copy for a split of the first shard last this long."""
    await cluster.sleep(2.0)
    for host in cluster.nodes:
        treat_as_large(host)
        host.disk.hung_until["split"] = cluster.now + seconds


@pytest.mark.deep
def test_only_an_explicit_timeout_limits_the_splits_that_enable_the_api() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(timeout=2)
        await delay_splits(cluster, 10.0)
        with pytest.raises(DeadlineExceeded, match="still preparing"):
            await client.enable_etcd(timeout=1)
        assert (await client.enable_etcd()).enabled
        assert await starts(client) == [b"", PREFIX, END]

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("settings", [{}, {PREFIX_KEY: PREFIX}])
def test_a_restore_waits_for_splits_that_outlast_its_timeout(tmp_path: Path, settings: dict[bytes, bytes]) -> None:
    path = write_backup(tmp_path / "backup.db", settings=settings)

    async def scenario(cluster: Cluster) -> None:
        await delay_splits(cluster, 70.0)
        await restore_into(cluster, path)
        assert cluster.now > 70.0

    run(scenario, size=1)
