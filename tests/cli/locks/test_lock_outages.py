"""Tests in virtual time that `lock` and `elect` outlast an outage for as long as `--wait` allows, and no longer."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from ostraka._protocol.recipe_names import recipe_prefix
from ostraka.aio import Client
from ostraka.errors import OstrakaError, Status
from ostraka.v1.common_pb2 import OVERLOADED
from ostraka_cli.app import run
from ostraka_cli.common.process import child
from ostraka_cli.common.session import Failure, Session, exit_code_of
from tests.cli.scripted_process import ExitsWith7
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.replies import failing

HOLDERS = ["lock door", "elect door me"]


class Outage(Session):
    """A session whose cluster is unavailable for the first `seconds` of virtual time."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.cluster, self.seconds, self.elapsed = FakeCluster(1), seconds, 0.0
        self.cluster.is_down = seconds > 0
        self.events: dict[float, Callable[[], object]] = {}

    def run(self, work: Callable[[Client], Awaitable[Any]], **options: Any) -> Any:
        results = []

        @virtual_time
        async def connected(clock: VirtualClock) -> None:
            if self.seconds:
                clock.call_at(self.seconds, lambda: setattr(self.cluster, "is_down", False))
            for when, event in self.events.items():
                clock.call_at(when, event)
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


@pytest.fixture(autouse=True)
def _no_real_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child, "start", ExitsWith7)


@pytest.mark.deep
@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("wait", ["", "--wait 90"])
def test_the_command_runs_after_an_outage(holder: str, wait: str) -> None:
    session = Outage(60)
    assert run(f"{holder} {wait} -- job".split(), session) == 7
    assert session.elapsed >= 60 and session.cluster.locks.owners == []


@pytest.mark.deep
@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("wait", [2, 30])
def test_the_wait_ends_on_time_during_an_outage(holder: str, wait: int) -> None:
    session = Outage(60)
    assert run(f"{holder} --wait {wait} -- job".split(), session) == 3
    assert wait <= session.elapsed < wait + 1.5


@pytest.mark.deep
def test_listening_outlasts_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    def exit_on_first_output(_: bytes) -> None:
        raise SystemExit(0)

    monkeypatch.setattr("ostraka_cli.common.session.write", exit_on_first_output)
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


def reports(capfd: pytest.CaptureFixture[str]) -> list[str]:
    return [line for line in capfd.readouterr().err.splitlines() if not line.startswith("Error")]


def reject_connections(session: Outage) -> str:
    session.cluster.nodes[0].die()
    return "connection refused"


def lose_the_leader(session: Outage) -> str:
    session.cluster.is_down = True
    return "no leader"


def fill_the_disk(session: Outage) -> str:
    serve, reject = session.cluster.nodes[0].serve, failing(Status.RESOURCE_EXHAUSTED, OVERLOADED)
    session.cluster.nodes[0].behaviour = lambda call: (reject if call.command.sequence else serve)(call)
    return "overloaded"


def recover(session: Outage) -> None:
    node = session.cluster.nodes[0]
    session.cluster.is_down, node.up, node.behaviour = False, True, session.cluster.nodes[0].serve


@pytest.mark.deep
@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("fault", [reject_connections, lose_the_leader, fill_the_disk])
def test_a_waiting_holder_reports_the_cause_once_and_then_the_recovery(
    holder: str, fault: Callable[[Outage], str], capfd: pytest.CaptureFixture[str]
) -> None:
    session, early = Outage(0), list[str]()
    cause = fault(session)
    session.events = {8: lambda: early.extend(reports(capfd)), 30: lambda: recover(session)}
    assert run(f"{holder} -- job".split(), session) == 7
    assert len(early) == 1 and early[0].startswith("Waiting") and cause in early[0]
    assert reports(capfd) == ["The cluster is available again."]


@pytest.mark.deep
@pytest.mark.parametrize("command", ["lock door -- job", "elect --listen door"])
def test_each_outage_during_a_long_wait_is_reported(command: str, capfd: pytest.CaptureFixture[str]) -> None:
    session, seen = Outage(0), list[list[str]]()
    session.cluster.locks.queues[b"door"].append(1)
    node = session.cluster.nodes[0]

    def hold_long_polls(call: Any) -> Any:
        is_long_poll = call.command.HasField("wait") or call.command.locks.after_revision
        return None if is_long_poll else session.cluster.nodes[0].serve(call)

    def stop() -> None:
        raise SystemExit(0)

    node.behaviour = hold_long_polls
    for start in (30, 60):
        session.events |= {start: node.die, start + 15: lambda: setattr(node, "up", True)}
    session.events |= {when: lambda: seen.append(reports(capfd)) for when in (29, 36, 44, 51, 66, 81)} | {82: stop}
    with pytest.raises(SystemExit):
        run(command.split(), session)
    words = [[line.split()[0] for line in lines] for lines in seen]
    assert words == [[], ["Waiting"], [], ["The"], ["Waiting"], ["The"]]


def test_a_wait_that_expires_during_an_outage_reports_no_recovery(capfd: pytest.CaptureFixture[str]) -> None:
    assert run(["lock", "door", "--wait", "10", "--", "job"], Outage(60)) == 3
    assert [line.split()[0] for line in reports(capfd)] == ["Waiting"]


@pytest.mark.parametrize(
    ("holder", "key"),
    [("lock door", b"door"), ("elect door me", b"door"), ("semaphore door 2", recipe_prefix("semaphore", "door"))],
)
def test_the_check_for_outages_reads_where_the_holder_is_stored(holder: str, key: bytes) -> None:
    session = Outage(0)
    probed = set()

    def record_without_responding(call: Any) -> None:
        if call.command.range.without_count:
            probed.add(call.command.range.key)

    session.cluster.nodes[0].behaviour = record_without_responding
    run(f"{holder} --wait 5 -- job".split(), session)
    assert probed == {key}
