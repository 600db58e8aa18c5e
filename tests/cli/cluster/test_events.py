"""`ostraka events`: filters, the limit for each kind, JSON, and following through an outage."""

import json
from types import SimpleNamespace

import pytest

from ostraka.errors import ConnectionLost, PermissionDenied
from ostraka.v1.events_pb2 import ClusterEvent, EventsRequest, EventsResponse
from tests.cli.fakes import FakeClient, Runner

BEGIN_MS = 1_600_000_000_000
EVENTS = [
    ClusterEvent(id=1, time_ms=BEGIN_MS, kind="access_changed", message="Granted\x1b[31m.", user="alice"),
    *(ClusterEvent(id=n, time_ms=BEGIN_MS + 1000 * n, kind="leader_changed", shards=[n]) for n in range(2, 32)),
    ClusterEvent(id=32, time_ms=BEGIN_MS + 500, kind="node_down", severity=ClusterEvent.ERROR, nodes=["n2"]),
]


@pytest.fixture(autouse=True)
def script(client: FakeClient, monkeypatch: pytest.MonkeyPatch) -> list[EventsResponse | Exception | None]:
    """The results of the next requests. None, and every later request, returns a page of `EVENTS`."""
    results: list[EventsResponse | Exception | None] = []

    async def call(method: object, request: EventsRequest, timeout: object) -> EventsResponse:
        if isinstance(result := results.pop(0) if results else None, Exception):
            raise result
        rest = [each for each in EVENTS if each.id > request.after]
        return result or EventsResponse(events=rest[:20], more=len(rest) > 20)

    async def sleep(seconds: float) -> None:
        pass

    monkeypatch.setattr(client, "_core", SimpleNamespace(call=call, clock=SimpleNamespace(sleep=sleep)))
    return results


def test_events_are_listed_by_time_and_frequent_kinds_are_shortened(ostraka: Runner) -> None:
    result = ostraka("events")
    lines = result.out.decode().splitlines()[1:]
    assert [int(line.split()[0]) for line in lines] == [1, 32, *range(12, 32)]
    assert "2020-09-13T12:26:40Z" in lines[0] and lines[0].endswith(r"Granted\x1b[31m. (user alice)")
    assert "10 older events not shown (10 leader_changed)" in result.err.decode()


@pytest.mark.parametrize(
    ("options", "ids"),
    [
        (["--all"], [1, 32, *range(2, 32)]),
        (["--after", "2"], [32, *range(3, 32)]),
        (["--limit", "1"], [1, 32, 31]),
        (["--kind", "node_*", "--kind", "access_changed"], [1, 32]),
        (["--node", "n2"], [32]),
        (["--shard", "3"], [3]),
        (["--severity", "warning"], [32]),
        (["--since", "2020-09-13T12:26:42Z", "--until", "2020-09-13T12:26:43Z"], [2, 3]),
    ],
)
def test_filters(ostraka: Runner, options: list[str], ids: list[int]) -> None:
    assert [each["id"] for each in json.loads(ostraka("events", "--json", *options).out)["events"]] == ids


def test_a_node_without_a_quorum_adds_its_observations(ostraka: Runner, script: list[object]) -> None:
    script.append(EventsResponse(header={"node": "n1"}, stale=True, unrecorded=[{"kind": "node_down"}]))
    result = ostraka("events")
    assert result.out.decode().splitlines()[1].split()[0] == "-" and "n1 has no contact" in result.err.decode()


def test_following_continues_after_an_outage_without_repeating_events(ostraka: Runner, script: list[object]) -> None:
    outage = [ConnectionLost("no response")] * 2
    script += [EventsResponse(events=EVENTS[:2]), *outage, EventsResponse(), None, None, None, PermissionDenied("end")]
    result = ostraka("events", "--follow", "--json")
    assert [json.loads(line)["id"] for line in result.out.splitlines()] == list(range(1, 33))
    assert result.err.count(b"Waiting for the cluster") == result.err.count(b"available again") == 1


def test_an_unknown_node_or_shard_gets_a_hint(ostraka: Runner) -> None:
    assert "no event concerns the node n9; the events concern n2" in ostraka("events", "--node", "n9").err.decode()
    assert "no event concerns shard 99" in ostraka("events", "--shard", "99").err.decode()
    assert not ostraka("events", "--node", "n2", "--shard", "3").err


def test_the_admin_token_file_is_not_shown_as_a_user(ostraka: Runner, script: list[object]) -> None:
    script.append(EventsResponse(events=[{"id": 1, "message": "Request.", "user": "(admin token file)"}]))
    assert ostraka("events").out.decode().endswith("Request. (admin token file)\n")
