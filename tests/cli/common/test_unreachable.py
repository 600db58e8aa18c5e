"""If no node is reachable, a command soon prints the addresses and how to start a cluster, and keeps retrying."""

import socket
import threading
from threading import Event

import pytest

from ostraka_cli.common import unreachable
from ostraka_cli.common.unreachable import hint_if_unreachable
from tests.cli.fakes import FakeClient, Runner


@pytest.fixture
def closed() -> str:
    """An address that refuses connections."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


@pytest.fixture
def hinted(monkeypatch: pytest.MonkeyPatch) -> Event:
    """An event that is set when the hint is produced."""
    hinted, text = Event(), unreachable._hint

    def recording_hint(*arguments: object) -> str:
        hinted.set()
        return text(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(unreachable, "_hint", recording_hint)
    return hinted


def test_the_hint_names_the_addresses_and_how_to_start_a_cluster(
    closed: str, hinted: Event, capsys: pytest.CaptureFixture[str]
) -> None:
    with hint_if_unreachable([closed], 0.01):
        assert hinted.wait(20)
    assert capsys.readouterr().err == (
        f"No node can be reached at {closed} (connection refused); retrying. Start a local cluster "
        "with `ostraka dev`, or select another cluster with --endpoints or OSTRAKA_ENDPOINTS.\n"
    )


def test_there_is_no_hint_if_one_address_is_reachable(closed: str, hinted: Event) -> None:
    before = threading.enumerate()
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        hint_if_unreachable([closed, f"127.0.0.1:{server.getsockname()[1]}"], 0.01),
    ):
        for watching in set(threading.enumerate()) - set(before):
            watching.join(20)
    assert not hinted.is_set()


def test_a_command_prints_the_hint_while_it_retries(
    ostraka: Runner, client: FakeClient, closed: str, hinted: Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def get(key: bytes, **options: object) -> None:
        assert hinted.wait(20)

    monkeypatch.setattr(client, "get", get)
    outcome = ostraka("get", "k", "--endpoints", closed, "--timeout", "0.01")
    assert outcome.code == 1
    assert outcome.err.startswith(f"No node can be reached at {closed}".encode())
