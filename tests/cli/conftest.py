"""Fixtures of the command line's tests."""

from collections.abc import Callable, Iterator

import pytest

from tests.cli.fakes import FakeClient, Runner
from tests.cli.in_memory import InMemory, in_memory


@pytest.fixture
def client() -> FakeClient:
    return FakeClient()


@pytest.fixture
def ostraka(capfdbinary: pytest.CaptureFixture[bytes], client: FakeClient, monkeypatch: pytest.MonkeyPatch) -> Runner:
    """`ostraka("get", "k")` runs the command against `client`, ignoring Ostraka's environment variables."""
    for variable in ("OSTRAKA_ENDPOINTS", "OSTRAKA_TIMEOUT", "OSTRAKA_CONFIG"):
        monkeypatch.delenv(variable, raising=False)
    return Runner(capfdbinary, client)


@pytest.fixture
def shell(capfdbinary: pytest.CaptureFixture[bytes]) -> Iterator[InMemory]:
    """`shell("get k")` runs the command with the real SDK against a node in memory."""
    with in_memory(capfdbinary) as started:
        yield started


@pytest.fixture
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read the input of `load` on the event loop, because virtual time does not wait for a thread."""

    async def inline(work: Callable[[], object]) -> object:
        return work()

    monkeypatch.setattr("ostraka_cli.transfer.load.in_daemon_thread", inline)
