"""A command without a cluster says soon whom it cannot reach and what starts one, and goes on trying."""

from __future__ import annotations

import socket
import threading
from threading import Event

import pytest

from ostraka.cli import unreachable
from ostraka.cli.unreachable import hint_if_unreachable
from tests.cli.fakes import FakeClient, Runner


@pytest.fixture
def closed() -> str:
    """An address that refuses connections."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> Event:
    """Set once something is said."""
    told, text = Event(), unreachable._hint

    def told_text(*about: object) -> str:
        told.set()
        return text(*about)  # type: ignore[arg-type]

    monkeypatch.setattr(unreachable, "_hint", told_text)
    return told


def test_addresses_that_refuse_are_named_with_what_starts_a_cluster(
    closed: str, told: Event, capsys: pytest.CaptureFixture[str]
) -> None:
    with hint_if_unreachable([closed], 0.01):
        assert told.wait(20)
    assert capsys.readouterr().err == (
        f"No node can be reached at {closed} (connection refused); retrying. Start a local cluster "
        "with `ostraka dev`, or select another cluster with --endpoints or OSTRAKA_ENDPOINTS.\n"
    )


def test_nothing_is_said_where_one_can_be_reached(closed: str, told: Event) -> None:
    before = threading.enumerate()
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        hint_if_unreachable([closed, f"127.0.0.1:{server.getsockname()[1]}"], 0.01),
    ):
        for watching in set(threading.enumerate()) - set(before):
            watching.join(20)
    assert not told.is_set()


def test_a_command_says_it_while_it_tries(
    ostraka: Runner, client: FakeClient, closed: str, told: Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def get(key: bytes, **how: object) -> None:
        assert told.wait(20)

    monkeypatch.setattr(client, "get", get)
    outcome = ostraka("get", "k", "--endpoints", closed, "--timeout", "0.01")
    assert outcome.code == 1
    assert outcome.err.startswith(f"No node can be reached at {closed}".encode())
