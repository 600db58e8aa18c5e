"""`ostraka top`: its tables, its JSON, and refreshing in a terminal."""

import json
from types import SimpleNamespace

import pytest

from ostraka.errors import ConnectionLost, PermissionDenied
from ostraka.v1.top_pb2 import TopRequest, TopResponse, TopRow
from ostraka_cli.cluster import top
from tests.cli.fakes import FakeClient, Runner

ROW = TopRow(name="10.0.0.7:4000", rates={"load": 90, "requests": 80}, prefix="jobs/", key="jobs/\x1b[31m")
RESPONSE = TopResponse(window_ms=10_000, total={"load": 100, "requests": 90}, addresses=[ROW], missing_nodes=["n3"])


@pytest.fixture(autouse=True)
def node(client: FakeClient, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The requests so far, and the errors of the next ones. None stands for a response."""
    node = SimpleNamespace(requests=[], errors=[])

    async def call(method: object, request: TopRequest, timeout: object) -> TopResponse:
        node.requests.append(request)
        if node.errors and (error := node.errors.pop(0)) is not None:
            raise error
        return RESPONSE

    async def sleep(seconds: float) -> None:
        pass

    monkeypatch.setattr(client, "_core", SimpleNamespace(call=call, clock=SimpleNamespace(sleep=sleep)))
    return node


def test_a_pipe_gets_the_tables_once(ostraka: Runner, node: SimpleNamespace) -> None:
    result = ostraka("top", "--sort", "bytes", "--prefix", "jobs/", "--user", "ada")
    row = result.out.decode().splitlines()[-1]
    assert row.split() == ["10.0.0.7:4000", "90", "80", "0", "0", "0", "0", "jobs/", r"jobs/\x1b[31m"]
    assert "n3" in result.err.decode()
    assert node.requests == [TopRequest(order="BYTES", limit=10, user="ada", prefix=b"jobs/", depth=1)]


def test_json_has_names_and_keys_as_text(ostraka: Runner) -> None:
    (row,) = json.loads(ostraka("top", "--json").out)["addresses"]
    assert (row["name"], row["requests_per_s"], row["top_prefix"]) == ("10.0.0.7:4000", 80, "jobs/")


def test_a_terminal_refreshes_through_outages(
    ostraka: Runner, node: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(top, "_is_terminal", lambda: True)
    node.errors += None, ConnectionLost("no response"), None, PermissionDenied("end")
    screens = ostraka("top").out.decode().split("\x1b[2J")[1:]
    assert ["10.0.0.7:4000" in each for each in screens] == [True, False, True] and "still trying" in screens[1]
