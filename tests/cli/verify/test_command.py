"""`ostraka verify` with the real SDK against one node in memory."""

import asyncio
import json
import signal
from importlib.metadata import version
from itertools import count, cycle
from pathlib import Path
from random import Random

import pytest

from ostraka.errors import NoLeader, Overloaded, PermissionDenied, Unauthenticated
from ostraka.v1.cluster_pb2 import Shard, StatusResponse
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.process.signals import Received, Signals
from ostraka_cli.verify import command as verify
from ostraka_cli.verify.checks import Findings
from ostraka_cli.verify.report import page
from ostraka_cli.verify.summary import summarize
from ostraka_cli.verify.timeline import Event, Timeline
from ostraka_cli.verify.verifier import Verifier, prefixes_in
from ostraka_cli.verify.workloads import Workloads
from tests.cli.in_memory import in_memory


@pytest.fixture
def shell(capfdbinary, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(verify, "Random", lambda: Random(1))
    monkeypatch.setattr("ostraka_cli.verify.checks.EVIDENCE_MIN", 2)
    with in_memory(capfdbinary) as started:
        yield started


@pytest.mark.deep
def test_a_run_in_one_shard_passes_and_says_what_it_could_not_check(shell):
    code, out, _ = shell("verify --duration 2 --history h.jsonl --report r.html")
    assert code == Exit.OK
    assert b"Cross-shard transactions   not checked" in out
    assert b"\n  ostraka split ostraka-verify/m\n" in out
    assert "Passed: every guarantee that could be checked held." in Path("r.html").read_text()
    assert shell("range --prefix o").out == b""
    assert shell("verify --check h.jsonl").code == Exit.OK


def test_every_output_names_the_cluster_and_its_versions(shell, monkeypatch):
    versions = cycle(["0.4.0", "0.5.0"])

    async def status(endpoint, timeout):
        return StatusResponse(cluster_name="shop", version=next(versions))

    monkeypatch.setattr(shell.client, "status", status)
    sentence = f"Cluster shop (ID {0:016x}), version 0.4.0 and 0.5.0, verified by ostraka {version('ostraka')}."
    assert sentence in shell("verify --duration 0.01 --report r.html").out.decode()
    assert sentence in Path("r.html").read_text()
    assert json.loads(shell("verify --duration 0.01 --json").out)["cluster"]["name"] == "shop"


def test_a_short_run_is_inconclusive(shell):
    code, out, _ = shell("verify --duration 0.01 --json")
    assert (code, json.loads(out)["result"]) == (Exit.INCONCLUSIVE, "inconclusive")
    assert not list(Path().iterdir())


@pytest.mark.deep
def test_a_guarantee_whose_operations_mostly_fail_is_inconclusive(shell, monkeypatch):
    original, calls = Workloads._fenced_put, count()

    async def fail_after_a_while(*arguments):
        if next(calls) >= 4:
            raise Overloaded("too many requests")
        await original(*arguments)

    monkeypatch.setattr(Workloads, "_fenced_put", fail_after_a_while)
    code, out, _ = shell("verify --duration 2")
    assert code == Exit.INCONCLUSIVE
    assert out.count(b"Fenced locks: ") == 1
    assert b"Fenced locks: More operations failed than succeeded." in out


def fail_with(error, monkeypatch, name):
    async def fail(*_):
        raise error

    monkeypatch.setattr(Workloads, name, fail)


@pytest.mark.deep
@pytest.mark.parametrize("kind", [PermissionDenied, Unauthenticated])
@pytest.mark.parametrize(("step", "duration"), [("lock", 10), ("read_back", 0.2)])
def test_an_error_that_retrying_cannot_cure_ends_the_run_and_is_named(shell, monkeypatch, kind, step, duration):
    fail_with(kind("the cause"), monkeypatch, step)
    began = shell.clock.now()
    code, out, _ = shell(f"verify --duration {duration}")
    assert (code, out.count(b"the cause")) == (Exit.INCONCLUSIVE, 1)
    assert shell.clock.now() - began < 3


def test_an_interrupted_run_that_cannot_read_back_reports_its_violation_and_the_time_of_the_signal(shell, monkeypatch):
    async def run_with_signal(self, work):
        loop = asyncio.get_running_loop()
        loop.call_later(1, self._post, loop, Received(signal.SIGTERM, False))
        return await work()

    async def read_invented_value(self, round, process, key, is_stale=False):
        with round.history.get(process, key) as call:
            call.ok(value=b"invented")

    monkeypatch.setattr(Signals, "run", run_with_signal)
    monkeypatch.setattr(Workloads, "_get", read_invented_value)
    fail_with(NoLeader("no quorum"), monkeypatch, "read_back")
    code, out, _ = shell("verify")
    assert b"interrupted after 1 s" in out
    assert (code, out.count(b"Violation: "), out.count(b"Violation: Linearizability")) == (Exit.VIOLATED, 1, 1)


@pytest.mark.deep
def test_the_open_rounds_and_their_keys_are_bounded(shell, monkeypatch):
    original, sizes = Verifier._check, []

    async def check(self, round):
        sizes.append((len(self._rounds), await shell.client.count()))
        await original(self, round)

    monkeypatch.setattr(Verifier, "_check", check)
    assert shell("verify --duration 100 --rate 10").code == Exit.OK
    assert len(sizes) >= 19
    assert all(rounds <= 4 and keys <= 4 * 7 for rounds, keys in sizes)


@pytest.mark.deep
def test_a_violation_is_shown_and_its_history_is_saved(shell, monkeypatch):
    async def read_nothing(self, round, process, key, is_stale=False):
        with round.history.get(process, key) as call:
            call.ok()

    monkeypatch.setattr(Workloads, "_get", read_nothing)
    code, out, _ = shell("verify --duration 1 --report r.html")
    (saved,) = Path().glob("ostraka-verify-*.jsonl")
    assert code == Exit.VIOLATED
    assert f"ostraka verify --check {saved}".encode() in out
    assert "Violation: Durability" in Path("r.html").read_text()
    again = shell(f"verify --check {saved}")
    assert again.code == Exit.VIOLATED
    assert again.out.partition(b"GUARANTEE")[0] == out.partition(b"GUARANTEE")[0] != b""


@pytest.mark.parametrize("options", ["--prefix=", "--report missing/r.html", "--check junk", "--check empty --dev"])
def test_invalid_options_are_rejected_before_the_run(shell, options):
    Path("junk").write_bytes(b"\xff")
    Path("empty").touch()
    code, out, _ = shell(f"verify {options}")
    assert (code, out) == (Exit.USAGE, b"")


def test_the_report_escapes_text_from_the_cluster(shell):
    html = page(summarize(Findings(), {}, ["<note>"]), Timeline(shell.clock), [Event(0, "cluster", '"><event>')], 0)
    assert "&lt;event&gt;" in html
    assert "<event>" not in html and "<note>" not in html


@pytest.mark.parametrize(
    ("splits", "expected"),
    [
        ([], {0: b"v/-run/"}),
        ([b"a", b"w"], {1: b"v/-run/"}),
        ([b"v/", b"v/m", b"v0"], {1: b"v/-run/", 2: b"v/m-run/"}),
        ([b"v/!"], {0: b"v/\0run/", 1: b"v/!-run/"}),
        ([b"v/\0"], {1: b"v/\0-run/"}),
    ],
)
def test_each_shard_that_overlaps_the_prefix_gets_keys(splits, expected):
    bounds = enumerate(zip([b"", *splits], [*splits, b""], strict=True))
    assert prefixes_in([Shard(shard=n, start=start, end=end) for n, (start, end) in bounds], b"v/", b"run") == expected
