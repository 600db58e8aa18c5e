"""`del --paged` deletes a range of any size, and a plain `del` stays atomic."""

import asyncio
import json
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from ostraka._protocol.values import DeleteResult, KeyValue
from ostraka.errors import ConnectionLost, OutcomeUnknown, TooLarge
from tests.cli.fakes import FakeClient, Runner

BYTES_MAX = 100
NEIGHBOURS = [b"k.", b"k0"]


@dataclass
class LimitedClient(FakeClient):
    """Rejects a delete of more than `BYTES_MAX` bytes of values, and calls `after_delete` after any other."""

    after_delete: Callable[[], object] = lambda: None

    async def delete(self, key=None, end=None, *, prefix=None, prev=False, fence=None) -> DeleteResult:
        keys = self._between(key, key + b"\0" if key and not end else end, prefix)
        if sum(len(self.rows[each].value) for each in keys) > BYTES_MAX:
            raise TooLarge("over the limit")
        result = await super().delete(key, end=end, prefix=prefix, prev=prev)
        self.after_delete()
        return result


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> LimitedClient:
    monkeypatch.setattr("ostraka._core.calls.paged_delete.PAGE_KEYS", 8)
    return LimitedClient({key: KeyValue(key, b"", 1, 1, 1) for key in NEIGHBOURS})


def fill(client: FakeClient, sizes: list[int]) -> None:
    for index, size in enumerate(sizes):
        key = b"k/%03d" % index
        client.rows[key] = KeyValue(key, bytes(size), 1, 1, 1)


@pytest.mark.parametrize("span", [("--prefix", "k/"), ("k/", "--range-end", "k0")])
@pytest.mark.parametrize("sizes", [[], [1], [10] * 16, [10] * 17, [100] * 20, [1] * 9 + [100, 60, 60] + [1] * 30])
def test_exactly_the_range_is_deleted(ostraka: Runner, client: LimitedClient, span, sizes: list[int]) -> None:
    fill(client, sizes)
    assert ostraka("del", *span, "--paged") == (0, b"%d\n" % len(sizes), b"")
    assert sorted(client.rows) == NEIGHBOURS


def test_json_has_the_total_and_the_last_revision(ostraka: Runner, client: LimitedClient) -> None:
    fill(client, [10] * 20)
    assert json.loads(ostraka("del", "--prefix", "k/", "--paged", "--json").out) == {"deleted": 20, "revision": 4}


def test_pages_grow_again_after_large_values(ostraka: Runner, client: LimitedClient) -> None:
    fill(client, [100] * 8 + [1] * 80)
    ostraka("del", "--prefix", "k/", "--paged")
    assert sum(call[0] == "delete" for call in client.calls) == 8 + 4 + 2 + 8


@pytest.mark.parametrize("span", [("--prefix", "k/"), ("k/", "--range-end", "k0"), ("--prefix", "k/", "--prev")])
def test_a_plain_delete_stays_atomic_and_names_the_option(ostraka: Runner, client: LimitedClient, span) -> None:
    fill(client, [10] * 20)
    outcome = ostraka("del", *span)
    assert (outcome.code, outcome.out, len(client.rows)) == (4, b"", 22)
    assert b"--paged" in outcome.err and b"Nothing was deleted" in outcome.err


def test_a_writer_that_recreates_the_keys_does_not_prolong_the_delete(ostraka: Runner, client: LimitedClient) -> None:
    fill(client, [1] * 20)
    client.after_delete = lambda: fill(client, [1] * 20)
    assert ostraka("del", "--prefix", "k/", "--paged").out == b"20\n"


@pytest.mark.parametrize(
    ("error", "code"), [(ConnectionLost("x"), 3), (OutcomeUnknown("x"), 5), (KeyboardInterrupt(), 130)]
)
def test_an_early_stop_reports_what_was_deleted(ostraka: Runner, client: LimitedClient, error, code: int) -> None:
    fill(client, [1] * 20)
    client.after_delete = lambda: client.failures.append(error)
    outcome = ostraka("del", "--prefix", "k/", "--paged")
    assert (outcome.code, outcome.out, len(client.rows)) == (code, b"", 14)
    assert b"Stopped after deleting at least 8 keys" in outcome.err


def test_a_real_interrupt_reports_what_was_deleted(ostraka: Runner, client: LimitedClient, monkeypatch) -> None:
    async def delete_page(*arguments, **options):
        if len(client.rows) < 22:
            signal.raise_signal(signal.SIGINT)
            await asyncio.Event().wait()
        return await original(*arguments, **options)

    fill(client, [1] * 20)
    original = client.delete
    monkeypatch.setattr(client, "delete", delete_page)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background process ignores the signal.
    try:
        outcome = ostraka("del", "--prefix", "k/", "--paged")
    finally:
        signal.signal(signal.SIGINT, previous)
    assert (outcome.code, len(client.rows)) == (130, 14)
    assert b"Stopped after deleting at least 8 keys" in outcome.err


def test_a_single_key_that_is_too_large_is_an_error(ostraka: Runner, client: LimitedClient) -> None:
    fill(client, [BYTES_MAX + 1])
    assert ostraka("del", "--prefix", "k/", "--paged").code == 4


def test_a_terminal_shows_the_progress(ostraka: Runner, client: LimitedClient, monkeypatch) -> None:
    fill(client, [1] * 20)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert b"20 keys" in ostraka("del", "--prefix", "k/", "--paged").err


@pytest.mark.parametrize("arguments", [("k",), ("--prefix", "k/", "--prev"), ("--prefix", "")])
def test_invalid_combinations_delete_nothing(ostraka: Runner, client: LimitedClient, arguments) -> None:
    assert (ostraka("del", *arguments, "--paged").code, client.calls) == (2, [])
