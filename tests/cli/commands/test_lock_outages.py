"""Tests in virtual time that `lock` and `elect` outlast an outage for as long as `--wait` allows, and no longer."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from ostraka.aio import Client
from ostraka.cli.app import run
from ostraka.cli.process import child
from ostraka.cli.session import Failure, Session, exit_code_of
from ostraka.errors import OstrakaError
from tests.client.fake_cluster import client_of
from tests.client.lock_cluster import LockCluster
from tests.client.virtual_time import VirtualClock, virtual_time

HOLDERS = ["lock door", "elect door me"]


class Outage(Session):
    """A session whose cluster is unavailable for the first `seconds` of virtual time."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.cluster, self.seconds, self.elapsed = LockCluster(), seconds, 0.0
        self.cluster.is_down = seconds > 0

    def run(self, work: Callable[[Client], Awaitable[Any]], **options: Any) -> Any:
        results = []

        @virtual_time
        async def connected(clock: VirtualClock) -> None:
            if self.seconds:
                clock.call_at(self.seconds, lambda: setattr(self.cluster, "is_down", False))
            try:
                async with client_of(self.cluster, clock) as client:
                    results.append(await work(client))
            finally:
                self.elapsed = clock.now()

        try:
            connected()
        except OstrakaError as error:
            raise Failure(str(error), exit_code_of(error)) from error
        return results[0]


class ExitsWith7(child.Child):
    """A command that has already exited."""

    def __init__(self, *_: object) -> None:
        super().__init__()
        self.code = 7
        for event in (self.started, self.exited, self.ended):
            event.set()

    def close(self) -> None:
        pass


@pytest.fixture(autouse=True)
def _no_real_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child, "start", ExitsWith7)


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("wait", ["", "--wait 90"])
def test_the_command_runs_after_an_outage(holder: str, wait: str) -> None:
    session = Outage(60)
    assert run(f"{holder} {wait} -- job".split(), session) == 7
    assert session.elapsed >= 60 and session.cluster.owners == []


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("wait", [2, 30])
def test_the_wait_ends_on_time_during_an_outage(holder: str, wait: int) -> None:
    session = Outage(60)
    assert run(f"{holder} --wait {wait} -- job".split(), session) == 3
    assert wait <= session.elapsed < wait + 1.5


def test_listening_outlasts_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    def exit_on_first_output(_: bytes) -> None:
        raise SystemExit(0)

    monkeypatch.setattr("ostraka.cli.session.write", exit_on_first_output)
    session = Outage(60)
    with pytest.raises(SystemExit):
        run(["elect", "--listen", "door"], session)
    assert session.elapsed >= 60


@pytest.mark.parametrize("holder", HOLDERS)
def test_a_failed_release_does_not_hide_the_exit_code(
    holder: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    session = Outage(0)

    def start(*_: object) -> child.Child:
        session.cluster.is_down = True
        return ExitsWith7()

    monkeypatch.setattr(child, "start", start)
    assert run(f"{holder} -- job".split(), session) == 7
    assert "warning: lock door may not have been released" in capfd.readouterr().err
