"""The Prometheus metrics of a client."""

import asyncio
import sys
from unittest.mock import AsyncMock, patch

import pytest
from prometheus_client import CollectorRegistry, generate_latest, values
from prometheus_client.multiprocess import MultiProcessCollector

import ostraka
from ostraka._core import tallies as _tallies
from ostraka._util.clock import BootClock
from ostraka.prometheus import register
from ostraka.txn import Enqueue
from ostraka.v1.access_pb2 import WhoAmIResponse
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.real_node import ADDRESS, NodeTransport, over_shards


def test_each_node_has_its_metrics() -> None:
    registry, cluster = CollectorRegistry(), FakeCluster()
    with ostraka.Client("a1:1", balancer="round_robin", _transport=cluster) as client:
        unregister = register(client, "orders", registry)
        register(client, "again", registry)
        with pytest.raises(ValueError, match="'orders' is already registered"):
            register(client, "orders", registry)
        client.put("k", "v")
        while len(client.balancer.snapshot()) < 3:
            client.get("k")
        for _ in range(6):
            client.get("k")
        text = generate_latest(registry).decode()
        labels = 'client="orders",endpoint="a2:1",node="n2"'
        assert f"ostraka_client_reads_total{{{labels}}} 2.0" in text
        assert f"ostraka_client_ejected{{{labels}}} 0.0" in text
        assert f"ostraka_client_weight{{{labels}}} 1.0" in text
        assert "ostraka_client_node_utilization{" not in text, "the fake nodes do not report their load"
        assert f"ostraka_client_reads_total{{{labels.replace('orders', 'again')}}} 2.0" in text
        unregister()
        assert b"orders" not in generate_latest(registry)


@pytest.fixture(params=["one process", "multiprocess"])
def export(request, monkeypatch, tmp_path):
    """Return a function that registers a client, and returns the registry to scrape."""
    files = []
    open_file = _tallies.MmapedDict

    def export(client):
        registry = CollectorRegistry()
        if request.param == "one process":
            register(client, registry=registry)
            return registry

        monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
        MultiProcessCollector(registry)
        with pytest.warns(RuntimeWarning, match="absent.*ostraka_client_reads_total"):
            register(client, registry=registry)
        return registry

    monkeypatch.setattr(_tallies, "MmapedDict", lambda path: files.append(open_file(path)) or files[-1])
    yield export
    for file in files:
        file.close()


def samples(registry, name, *labels):
    """Return the values of a metric by these labels, which must identify each sample."""
    found = [each for metric in registry.collect() for each in metric.samples if each.name == f"ostraka_client_{name}"]
    values = {" ".join(each.labels[label] for label in labels): each.value for each in found}
    assert len(values) == len(found)
    return values


def calls(registry):
    return samples(registry, "calls_total", "operation", "outcome")


def test_each_blocking_call_counts_once(export):
    with ostraka.Client(ADDRESS, timeout=60, _transport=NodeTransport(BootClock())) as client:
        client.put("before", "")
        registry = export(client)
        client.put("a", "text", if_absent=True)
        client.put_many({"b": "", "c": ""})
        client.get_many(["b", "c"])
        list(client.ls("none/"))
        client.delete_many(["b", "c"])
        client.transact(lambda tx: tx.put("b", tx.get("a").value))
        with pytest.raises(ostraka.NotACounter), client.lock("door", timeout=600):
            client.increment("a")
        with pytest.raises(ostraka.Unsupported):
            client.access.whoami()

    succeeded = (
        "ls",
        "put",
        "put_many",
        "get_many",
        "delete_many",
        "transact",
        "get",
        "txn",
        "lock_acquire",
        "lock_release",
    )
    failed = {"increment NotACounter": 1, "whoami Unsupported": 1}
    assert calls(registry) == {f"{each} ok": 1 for each in succeeded} | failed


@virtual_time
async def test_the_steps_of_a_call_do_not_count_as_calls(clock, monkeypatch):
    registry = CollectorRegistry()
    async with over_shards(clock) as client:
        register(client, registry=registry)
        for _ in range(2):  # The second call finds the job of the first.
            await client.txn(then=[Enqueue("mail", "hello", key="once")])
        await client.delete(prefix="old/", atomic=False)
        client._core.caller.has_credentials = True  # A list then starts by requesting the user's grants.
        monkeypatch.setattr(client._core, "call", AsyncMock(return_value=WhoAmIResponse()))
        await anext(client.ls())
    async with client_of(FakeCluster(has_membership=True), clock) as client:
        register(client, "admin", registry)
        await client.add_node("n4")
    assert calls(registry) == {"txn ok": 2, "delete ok": 1, "ls ok": 1, "add_node ok": 1}


@virtual_time
async def test_a_call_has_its_duration_retries_and_outcome(clock, export):
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        registry = export(client)
        await client.put("k", "v")
        assert samples(registry, "retries_total") == {"": 0}

        cluster.is_down = True
        with pytest.raises(ostraka.NoLeader):
            await client.put("k", "v", timeout=2)
        puts = [call for call in cluster.nodes[0].calls if call.command.sequence]
        assert samples(registry, "retries_total") == {"": len(puts) - 2}
        buckets = samples(registry, "call_duration_seconds_bucket", "le")
        assert [buckets[bound] for bound in ("0.1", "1.0", "2.5", "+Inf")] == [1, 1, 2, 2]
        assert samples(registry, "call_duration_seconds_count") == {"": 2}
        assert 1 < samples(registry, "call_duration_seconds_sum")[""] <= 2

        getting = asyncio.create_task(client.get("k"))
        await clock.sleep(0.1)
        getting.cancel()
        await asyncio.wait([getting])
        assert calls(registry) == {"put ok": 1, "put NoLeader": 1, "get cancelled": 1}


@virtual_time
async def test_a_loss_counts_but_closing_the_client_does_not(clock, export):
    async with over_shards(clock, b"m") as client:
        registry = export(client)
        lease = client.lease(3, on_lost=repr)
        await lease.grant()
        await client.lease(id=lease.id).revoke()
        await client.lock("kept").acquire()
        await client.lock("lost", timeout=3).acquire()
        await client.lock("lost").release_by_force()
        await client.register("service", "")
        await client.delete("service")
        await clock.sleep(2)
    assert samples(registry, "leases_lost_total", "kind") == {"lock": 1, "lease": 1, "job": 0, "registration": 1}


def test_a_recording_can_be_interrupted_by_another_at_every_line(export):
    client = ostraka.aio.Client("a1:1", _transport=FakeCluster())
    registry = export(client)
    count_retry = client._core.meter.count_retry
    lines = []

    def interrupt(frame, event, argument):
        lines.append(count_retry())
        return interrupt

    previous = sys.gettrace()
    sys.settrace(interrupt)
    try:
        count_retry()
    finally:
        sys.settrace(previous)
    assert samples(registry, "retries_total") == {"": len(lines) + 1}


@virtual_time
async def test_only_a_registered_client_is_wrapped_and_it_behaves_as_before(clock):
    async with over_shards(clock) as client:
        plain = client.get
        unregister = register(client, registry=CollectorRegistry())
        with pytest.raises(TypeError, match="delete_many"):
            await client.delete("a", "b")
        with patch.object(ostraka.aio.Client, "get", return_value="mocked"):
            assert await client.get("k") == "mocked"

        unregister()
        unregister()
        assert client.get == plain


@pytest.mark.parametrize("export", ["multiprocess"], indirect=True)
def test_short_lived_clients_share_two_files_with_the_identifier_of_their_process(export, monkeypatch, tmp_path):
    monkeypatch.setattr(values, "ValueClass", values.MultiProcessValue(process_identifier=lambda: "web"))
    for _ in range(3):
        client = ostraka.aio.Client("a1:1", _transport=FakeCluster())
        registry = export(client)
        with client._core.meter.timing("put"):
            pass

    assert [file.name.rpartition("_")[2] for file in tmp_path.iterdir()] == ["web.db"] * 2
    assert calls(registry) == {"put ok": 3}


def test_a_missing_multiprocess_directory_fails_no_call(monkeypatch, tmp_path, caplog):
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path / "missing"))
    with ostraka.Client("a1:1", timeout=60, _transport=FakeCluster()) as client:
        with pytest.warns(RuntimeWarning):
            register(client, registry=CollectorRegistry())
        assert client.put("k", "v")
    assert caplog.text.count("check PROMETHEUS_MULTIPROC_DIR") == 1
