"""The commands `load` and `dump`, separately and as a round trip."""

import asyncio
import io
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import cast

import pytest

from ostraka.aio import Client
from ostraka.errors import InvalidRequest, NoLeader, OutcomeUnknown, PermissionDenied
from ostraka.testing import Cluster
from ostraka_cli.app import run
from ostraka_cli.common.formats.reader import read_records
from ostraka_cli.common.formats.records import encode_record
from ostraka_cli.transfer.load import LoadResult, store_records
from ostraka_cli.transfer.load_writer import ATTEMPTS, PENDING_BYTES_MAX, WriteOptions
from tests.cli.fakes import FakeClient, Runner
from tests.rigs.clocks import SkippingClock


def records(count: int) -> bytes:
    pairs = [(b"k%05d" % i, bytes([i % 256, 0, 255])) for i in range(count)]
    return b"".join(encode_record(*pair) for pair in pairs)


async def load_records(
    client: Client, file: io.BytesIO, callers: int, clock: SkippingClock, advance: Callable[[int], None]
) -> LoadResult:
    """Load a file with one put for each record."""
    options = WriteOptions(callers, overwrite=True)
    return await store_records(client, read_records(file, None, print), options, clock, advance)


@pytest.mark.deep
def test_a_canonical_file_survives_a_round_trip_unchanged(ostraka: Runner, client: FakeClient, tmp_path: Path) -> None:
    source, copy = tmp_path / "a.jsonl", tmp_path / "b.jsonl"
    source.write_bytes(records(2500) + encode_record("ü".encode(), b'"\n') + encode_record(b"\xff", b""))
    loaded = ostraka("load", str(source))
    assert loaded.code == 0
    assert re.fullmatch(r"2,502 records in \d+\.\d s \([\d,]+ per second\)\n", loaded.out.decode())
    assert len(client.rows) == 2502
    dumped = ostraka("dump", str(copy))
    assert (dumped.code, dumped.err) == (0, b"2,502 records\n")
    assert copy.read_bytes() == source.read_bytes()
    assert ostraka("dump").out == source.read_bytes()
    assert [path.name for path in tmp_path.iterdir() if "partial" in path.name] == []


def test_load_reads_a_dump_from_a_pipe(ostraka: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ostraka("put", "a", "1")
    dumped = ostraka("dump")
    assert dumped.err == b"1 record\n"
    (tmp_path / "pipe").write_bytes(dumped.out)
    ostraka("del", "a")
    with (tmp_path / "pipe").open() as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        assert ostraka("load").out.startswith(b"1 record in ")
    assert ostraka("get", "a").out == b"1\n"


def test_dump_of_a_prefix(ostraka: Runner) -> None:
    for key in ("a1", "a2", "b1"):
        ostraka("put", key, "v")
    assert ostraka("dump", "--prefix", "a").out == encode_record(b"a1", b"v") + encode_record(b"a2", b"v")


def test_a_failed_dump_leaves_the_file_unchanged(ostraka: Runner, client: FakeClient, tmp_path: Path) -> None:
    file = tmp_path / "dump.jsonl"
    file.write_bytes(records(1))
    client.failures = [NoLeader("election")]
    assert ostraka("dump", str(file)).code == 3
    assert [path.name for path in tmp_path.iterdir()] == ["dump.jsonl"]
    assert file.read_bytes() == records(1)


def test_an_empty_dump_replaces_only_an_empty_file(ostraka: Runner, tmp_path: Path) -> None:
    file = tmp_path / "dump.jsonl"
    for _ in range(2):
        assert ostraka("dump", str(file)).code == 0

    file.write_bytes(records(1))
    outcome = ostraka("dump", str(file))
    assert outcome.code == 2 and b"no key was found" in outcome.err
    assert file.read_bytes() == records(1)


@pytest.mark.parametrize(
    "contents",
    [
        b"SQLite format 3\0",
        b"\x1f\x8b",
        b"[tls]\n",
        b'{"keys":[{"kty":"oct"}]}',
        b'{"key":"secret","value":"v","owner":"ada"}\n',
        records(1) + b'{"key":"k","note":"other data"}\n' + records(1),
        records(1) + b"notes",
    ],
)
def test_a_dump_replaces_no_other_kind_of_file(ostraka: Runner, tmp_path: Path, contents: bytes) -> None:
    file = tmp_path / "shop.db"
    file.write_bytes(contents)
    outcome = ostraka("dump", str(file))
    assert outcome.code == 2 and b"is not a dump" in outcome.err
    assert file.read_bytes() == contents


@pytest.mark.parametrize(
    "contents",
    [
        records(3),
        records(3)[:-20],
        records(3).replace(b"\n", b"\r\n"),
        encode_record(b'\xff"', b'"}\\\n', 5) + encode_record("ü".encode(), b"", "unknown"),
    ],
    ids=["whole", "interrupted", "CRLF", "escapes and expiries"],
)
def test_a_dump_replaces_an_earlier_one(ostraka: Runner, tmp_path: Path, contents: bytes) -> None:
    file = tmp_path / "dump.jsonl"
    file.write_bytes(contents)
    ostraka("put", "a", "1")
    assert (ostraka("dump", str(file)).code, file.read_bytes()) == (0, encode_record(b"a", b"1"))


def test_a_dump_warns_if_it_may_not_list_the_recipes_of_its_prefix(ostraka: Runner, client: FakeClient) -> None:
    ostraka("put", "a", "1")
    client.failures = [PermissionDenied("no grant")]
    outcome = ostraka("dump", "--prefix", "a")
    assert (outcome.code, outcome.out) == (0, encode_record(b"a", b"1")) and b"leaves out any queues" in outcome.err


@pytest.mark.parametrize("text", ["key,value,\x1b]0;title\x07\na,1,2\n", '{"key":"a","value":"1"}'])
def test_no_message_contains_a_control_character_of_the_input(
    ostraka: Runner, client: FakeClient, tmp_path: Path, text: str
) -> None:
    file = tmp_path / "colored"
    file.write_text(text)
    client.failures = [InvalidRequest("\x1b]0;title\x07")] if text.startswith("{") else []
    outcome = ostraka("load", str(file))
    assert b"\\x1b" in outcome.err and b"\x1b" not in outcome.err


def test_a_snapshot_of_etcd_is_named(ostraka: Runner, tmp_path: Path) -> None:
    (tmp_path / "db").write_bytes(bytes(8) + b"\4" + bytes(7) + b"\xed\xda\x0c\xed")
    assert b"is a snapshot from etcd" in ostraka("load", str(tmp_path / "db")).err


def test_an_unwritable_dump_file_is_reported(ostraka: Runner, tmp_path: Path) -> None:
    outcome = ostraka("dump", str(tmp_path / "no" / "dump.jsonl"))
    assert outcome.code == 2
    assert b"No such file or directory" in outcome.err


@pytest.mark.deep
def test_the_last_record_of_a_key_wins(ostraka: Runner, client: FakeClient, tmp_path: Path) -> None:
    file = tmp_path / "many.jsonl"
    file.write_bytes(b"".join(encode_record(b"k%d" % (i % 7), b"%d" % i) for i in range(700)))
    client.failures = [NoLeader("x"), OutcomeUnknown("y")] * 2
    assert ostraka("load", str(file), "--callers", "50").code == 0
    assert {row.value for row in client.rows.values()} == {b"%d" % i for i in range(693, 700)}


@pytest.mark.parametrize("end", [b"\n", b""])
def test_a_pipe_is_loaded_up_to_its_malformed_line(
    ostraka: Runner, client: FakeClient, monkeypatch: pytest.MonkeyPatch, end: bytes
) -> None:
    read_end, write_end = os.pipe()
    with open(write_end, "wb") as pipe:
        pipe.write(records(5) + b'{"key":"k"}' + end)
    with open(read_end) as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        outcome = ostraka("load")
    assert outcome.code == 2
    assert b"line 6: exactly one of 'value' and 'value_base64' is required in each record; the load stopped after" in (
        outcome.err
    )
    assert outcome.out.startswith(b"5 records")
    assert len(client.rows) == 5


@pytest.mark.parametrize(
    ("last_line", "problem"),
    [("café,1".encode("cp1252"), b"the byte 0xe9 .* save as CSV UTF-8"), (b"a,1,2", b".* no CSV header.*")],
)
def test_a_malformed_file_changes_nothing(ostraka: Runner, tmp_path: Path, last_line: bytes, problem: bytes) -> None:
    file = tmp_path / "prices.csv"
    file.write_bytes(b"key,value\n" + b"k,%b\n" % (b"v" * 100) * 2000 + last_line)
    outcome = ostraka("load", str(file), "--token-floor", "5")
    assert outcome.code == 2 and re.search(b"line 2002: %b; nothing was loaded" % problem, outcome.err)
    assert ostraka.connected_to == []


def test_a_redirected_file_is_loaded_from_its_offset(
    ostraka: Runner, client: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_bytes(b"[title\n" + records(2))
    with (tmp_path / "file").open() as stdin:
        os.read(stdin.fileno(), len(b"[title\n"))
        monkeypatch.setattr("sys.stdin", stdin)
        assert (ostraka("load").code, len(client.rows)) == (0, 2)


def test_a_rejected_record_is_reported_with_its_line(ostraka: Runner, client: FakeClient, tmp_path: Path) -> None:
    file = tmp_path / "one.jsonl"
    file.write_bytes(records(1))
    client.failures = [InvalidRequest("the key is too long")]
    outcome = ostraka("load", str(file))
    assert outcome.code == 4
    assert outcome.err.startswith(b"Error: line 1: invalid request: the key is too long.")


def test_a_load_as_json(ostraka: Runner, tmp_path: Path) -> None:
    file = tmp_path / "one.jsonl"
    file.write_bytes(records(3))
    assert json.loads(ostraka("load", str(file), "--json").out).keys() == {
        "records",
        "repeated",
        "seconds",
        "records_per_second",
        "conflicts",
        "unknown_expiries",
    }


def test_load_of_a_missing_file(ostraka: Runner) -> None:
    assert ostraka("load", "/no/such/file").code == 2


def test_a_put_is_retried_with_backoff_up_to_the_limit_of_attempts() -> None:
    client, clock = FakeClient(), SkippingClock()
    client.failures = [OutcomeUnknown("stream broke") for _ in range(ATTEMPTS)]
    with pytest.raises(OutcomeUnknown) as caught:
        asyncio.run(load_records(cast(Client, client), io.BytesIO(records(1)), 4, clock, lambda done: None))
    assert caught.value.__notes__ == ["line 1"]
    assert len(client.calls) == ATTEMPTS
    assert clock.slept == sorted(clock.slept) and len(clock.slept) == ATTEMPTS - 1


@pytest.mark.deep
def test_repeated_puts_are_counted_and_progress_ends_at_the_size_of_the_file() -> None:
    client, clock, done = FakeClient(), SkippingClock(), [0]
    client.failures = [NoLeader("election"), OutcomeUnknown("stream broke")]
    source = records(2000)

    def advance(size: int) -> None:
        done[0] += size

    loaded = asyncio.run(load_records(cast(Client, client), io.BytesIO(source), 8, clock, advance))
    assert (loaded.records, loaded.retries, loaded.problem) == (2000, 2, None)
    assert len(client.rows) == 2000
    assert done == [len(source)]


class SlowClient(FakeClient):
    """Responds to a put only once `callers` puts are in flight."""

    def __init__(self, callers: int) -> None:
        super().__init__()
        self.in_flight = asyncio.Barrier(callers)
        self.peak = 0

    async def put(self, key: bytes, value: bytes, **_: object):  # type: ignore[no-untyped-def]
        self.peak = max(self.peak, self.in_flight.n_waiting + 1)
        await self.in_flight.wait()
        return await super().put(key, value)


def test_each_caller_has_one_put_in_flight() -> None:
    source = records(12)

    async def scenario() -> int:
        client = SlowClient(4)
        await load_records(cast(Client, client), io.BytesIO(source), 4, SkippingClock(), lambda done: None)
        return client.peak

    assert asyncio.run(scenario()) == 4


class HoldingClient(FakeClient):
    """Delays each put by several event loop iterations, and records the peak number of bytes in flight."""

    def __init__(self) -> None:
        super().__init__()
        self.bytes = self.peak = 0

    async def put(self, key: bytes, value: bytes, **_: object):  # type: ignore[no-untyped-def]
        self.bytes += len(value)
        self.peak = max(self.peak, self.bytes)
        for _ in range(20):
            await asyncio.sleep(0)  # noqa: TID251 - this only yields to the event loop
        self.bytes -= len(value)
        return await super().put(key, value)


@pytest.mark.deep
def test_large_values_are_limited_by_the_bytes_in_flight() -> None:
    source = b"".join(encode_record(b"%d" % i, b"x" * 1_000_000) for i in range(20))
    client = HoldingClient()
    loaded = asyncio.run(
        load_records(cast(Client, client), io.BytesIO(source), 256, SkippingClock(), lambda done: None)
    )
    assert (loaded.records, loaded.retries) == (20, 0)
    assert 2_000_000 <= client.peak <= PENDING_BYTES_MAX


@pytest.mark.deep
def test_a_value_above_the_limit_of_bytes_in_flight_is_still_loaded(client: FakeClient) -> None:
    source = b"".join(encode_record(b"%d" % i, b"x" * (PENDING_BYTES_MAX + 1)) for i in range(3))
    loaded = asyncio.run(
        load_records(cast(Client, client), io.BytesIO(source), 256, SkippingClock(), lambda done: None)
    )
    assert loaded.records == 3


def test_load_accepts_the_output_of_range_and_the_exports_of_other_stores(
    ostraka: Runner, client: FakeClient, tmp_path: Path
) -> None:
    ostraka("put", "a", "1")
    for name, data in {
        "own": ostraka("range", "--json").out,
        "consul": b'[{"key":"a","flags":0,"value":"MQ=="}]',
        "etcd": b'{"header":{},"kvs":[{"key":"YQ==","value":"MQ=="}]}',
        "csv": b"key;value\r\na;1\r\n",
    }.items():
        (tmp_path / name).write_bytes(data)
        client.rows.clear()
        assert ostraka("load", str(tmp_path / name)).out.startswith(b"1 record in ")
        assert {key: row.value for key, row in client.rows.items()} == {b"a": b"1"}


def test_an_explicit_format_disables_detection(ostraka: Runner, tmp_path: Path) -> None:
    (tmp_path / "consul").write_bytes(b'[{"key":"a","flags":0,"value":"MQ=="}]')
    assert ostraka("load", "--format", "Consul", str(tmp_path / "consul")).code == 0
    rejected = ostraka("load", "--format", "json", str(tmp_path / "consul"))
    assert rejected.code == 2 and b"line 1: unknown field 'flags'" in rejected.err
    assert ostraka("load", "--format", "yaml", str(tmp_path / "consul")).code == 2


@pytest.mark.long
def test_a_failed_load_exits_although_its_pipe_stays_open() -> None:
    script = (
        "import sys; from ostraka_cli.app import run; from ostraka_cli.common.session import Session;"
        "from ostraka.errors import InvalidRequest; from tests.cli.fakes import FakeClient;"
        "client = FakeClient(failures=[InvalidRequest('no') for _ in range(2000)]);"
        "sys.exit(run(['load'], Session(connect=lambda *_: client)))"
    )
    command = [sys.executable, "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as load:
        assert load.stdin is not None and load.stderr is not None
        load.stdin.write(records(2000))
        load.stdin.flush()
        assert load.wait(timeout=60) == 4
        assert load.stderr.read().startswith(b"Error: line 1: ")


def test_a_truncated_etcd_export_fails(ostraka, tmp_path):
    dump = tmp_path / "etcd.json"
    page = '{"header":{},"kvs":[{"key":"YQ==","value":"MQ=="}],%s"count":2}\n'
    truncated, last = page % '"more":true,', page % ""
    for text, fails in ((truncated, True), (truncated + last, False), (last, False)):
        dump.write_text(text)
        loaded = ostraka("load", str(dump))
        assert (loaded.code, b"export is incomplete" in loaded.err, b"token" in loaded.err) == (2 * fails, fails, False)


def test_a_load_reports_an_outage_once_and_then_its_end(capfd: pytest.CaptureFixture[str]) -> None:
    client = FakeClient(failures=[NoLeader("election") for _ in range(3)])
    asyncio.run(load_records(cast(Client, client), io.BytesIO(records(5)), 1, SkippingClock(), lambda done: None))
    assert capfd.readouterr().err.splitlines() == [
        "Waiting for the cluster: no leader: election. Retrying.",
        "The cluster is available again.",
    ]


@pytest.mark.long
def test_a_dump_of_the_past_undoes_a_delete(capfd, tmp_path: Path) -> None:
    def shell(*arguments: object) -> int:
        return run([f"--endpoints={cluster.endpoints}", "--timeout=60", *map(str, arguments)])

    file = tmp_path / "orders.jsonl"
    with Cluster(1, split_at=["orders/2"]) as cluster:
        client = cluster.client(timeout=60)
        client.put_many({"orders/1": "paid", "orders/2": "open"})
        client.put("users/ada", "Ada", ttl=3600)
        before = datetime.now(UTC) + timedelta(milliseconds=5)
        next_second = before.replace(microsecond=0) + timedelta(seconds=1, milliseconds=5)
        while datetime.now(UTC) < next_second:  # The history maps one time in each second to a revision.
            client.ping()
        client.delete(prefix="orders/")
        client.put("orders/3", "new")

        assert shell("dump", "--prefix", "orders/", "--at", before.isoformat(), file) == 0
        assert capfd.readouterr().err.endswith("2 records\n")
        assert shell("load", file) == 0
        assert [each.text for each in client.range()] == ["paid", "open", "new", "Ada"]

        assert shell("dump", "--prefix", "users/", "--at", before.isoformat(), file) == 0
        assert file.read_bytes() == encode_record(b"users/ada", b"Ada", "unknown")

        dumped = file.read_bytes()
        client.compact(client.position())
        assert shell("dump", "--at", before.isoformat(), file) == 4
        assert file.read_bytes() == dumped
