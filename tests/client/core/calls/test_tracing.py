"""Each call has one OpenTelemetry span, under the caller's span and without the caller's data."""

import asyncio
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import ostraka
from ostraka.errors import NotACounter
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.grpc_servers import ServedCluster
from tests.rigs.transport.real_node import over_shards


@pytest.fixture
def exporter(monkeypatch):
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    return exporter


def paths(exporter):
    """Return the sorted names of the client's spans, each preceded by the name of its parent."""
    spans = exporter.get_finished_spans()
    names = {span.context.span_id: span.name for span in spans}
    calls = [span for span in spans if span.kind is trace.SpanKind.CLIENT]
    return sorted(f"{span.parent and names[span.parent.span_id]}/{span.name}" for span in calls)


def within(name):
    return trace.get_tracer("test").start_as_current_span(name)


def test_calls_that_share_a_batch_have_their_own_parents_and_one_span_each(exporter):
    @virtual_time
    async def check(clock):
        async def task(name):
            with within(name):
                await client.put(name, "1", if_absent=True)

        async with over_shards(clock) as client:
            await asyncio.gather(task("a"), task("b"))
            await client.put_many({"c": "1", "d": "1"})
            await client.transact(lambda tx: tx.get("a"))
            assert len([kv async for kv in client.range()]) == 4

    check()
    assert paths(exporter) == ["None/put_many", "None/range", "None/transact", "a/put", "b/put", "transact/get"]


def test_a_failed_call_records_the_class_of_its_error_but_no_key_or_value(exporter):
    @virtual_time
    async def check(clock):
        async with over_shards(clock) as client:
            await client.put("secret-key", "secret-value")
            with pytest.raises(NotACounter, match="secret-key"):
                await client.increment("secret-key")

    check()
    put, increment = exporter.get_finished_spans()
    assert put.status.is_ok and not increment.status.is_ok
    assert increment.attributes["error.type"] == "NotACounter"
    assert "secret" not in put.to_json() + increment.to_json()


def test_blocking_calls_have_the_parent_of_their_thread(exporter, caplog):
    def work(name):
        with within(name):
            for _ in range(5):
                client.put(name, "1")
            client.get_many([name])

    cluster = ServedCluster(1)
    try:
        with ostraka.Client(cluster.nodes[0].address) as client:
            work("alone")  # These calls run directly on this thread, once the client has connected.
            with ThreadPoolExecutor(2) as pool:
                list(pool.map(work, "ab"))
    finally:
        cluster.stop()
    expected = [f"{name}/{call}" for name in ("a", "alone", "b") for call in ["get_many", *["put"] * 5]]
    assert paths(exporter) == expected
    assert not [record for record in caplog.records if record.name.startswith("opentelemetry")]


@pytest.mark.deep
@pytest.mark.parametrize(
    ("setup", "disabled", "is_wrapped"),
    [("pass", "", True), ("pass", "redis, ostraka", False), ("sys.modules['opentelemetry'] = None", "", False)],
)
def test_the_package_is_not_imported_and_methods_are_not_wrapped_without_it(setup, disabled, is_wrapped):
    program = f"import sys; {setup}; from ostraka.aio import Client\n"
    program += "print(hasattr(Client.get, '__wrapped__'), 'opentelemetry.trace' in sys.modules)"
    environment = {**os.environ, "OTEL_PYTHON_DISABLED_INSTRUMENTATIONS": disabled}
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.split() == [str(is_wrapped), "False"]
