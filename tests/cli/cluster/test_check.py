"""`ostraka check` reports which replica differs and the state of its repair, and sets its exit code accordingly."""

import json

import pytest

from ostraka._protocol.health.survey import Survey
from ostraka.backup._replica_checks import ShardCheck
from ostraka.v1.check_pb2 import ComparedReplica as Replica
from ostraka.v1.check_pb2 import CompareRangeResponse
from ostraka_cli.cluster import check

OK, DOWN = {"finding": Replica.CONSISTENT}, {"why": "node n3 is down"}
DIVERGED, UNDECIDED = {"finding": Replica.DIVERGED}, {"finding": Replica.NO_MAJORITY}


@pytest.mark.parametrize(
    ("replicas", "code", "repair", "text"),
    [
        ([OK, OK, OK], 0, None, "are consistent"),
        ([OK, OK, DOWN], 3, None, "on n3 could not be checked: node n3 is down"),
        ([OK, OK, DOWN | {"voter": False}], 0, None, "The learner of shard 1 on n3 could not be checked"),
        ([OK, OK, DIVERGED], 9, "automatic", 'on n3 has diverged from the majority in its rows from "a" to before "m"'),
        ([OK, OK, DIVERGED | {"by_digest": True}], 9, "automatic", "in its state digest"),
        ([OK, OK, DIVERGED | {"repair": Replica.RUNNING}], 9, "running", "It is being rebuilt"),
        ([OK, OK, DIVERGED | {"repair": Replica.TURNED_OFF}], 9, "turned_off", "check.repair is false"),
        ([OK, OK, DIVERGED | {"repair": Replica.TOO_SOON}], 9, "too_soon", "within the last 24 hours"),
        ([OK, DIVERGED, DIVERGED], 9, "no_majority", "Nothing is repaired"),
        ([DOWN, UNDECIDED, UNDECIDED], 9, "no_majority", "on n3 differs from others"),
    ],
)
def test_findings_determine_the_output_and_exit_code(ostraka, client, monkeypatch, replicas, code, repair, text):
    page = CompareRangeResponse(start=b"a", end=b"m", keys=1200)
    for number, fields in enumerate(replicas, 1):
        page.replicas.add(node=f"n{number}", **{"voter": True} | fields)

    async def check_shards(client, shard, progress, *, read_values):
        result = ShardCheck(shard)
        result.add(page)
        progress(result)
        return [result]

    monkeypatch.setattr(check, "check_shards", check_shards)
    plain, as_json = ostraka("check", "--shard", "1"), ostraka("check", "--shard", "1", "--json")
    assert (plain.code, as_json.code) == (code, code)
    assert text in plain.out.decode()
    document = json.loads(as_json.out)
    assert document["result"] == {0: "consistent", 3: "incomplete", 9: "diverged"}[code]
    assert (document["shards"][0]["keys"], document["shards"][0]["replicas"][2]["repair"]) == (1200, repair)


def test_an_unfinished_restore_is_reported(ostraka, client, monkeypatch):
    async def check_shards(client, shard, progress, *, read_values):
        return [ShardCheck(shard)]

    monkeypatch.setattr(check, "check_shards", check_shards)
    assert json.loads(ostraka("check", "--shard", "1", "--json").out)["restoring"] is None
    monkeypatch.setattr(Survey, "unfinished_restore", lambda survey: "shop.db")
    assert b"A restore of shop.db has not finished" in ostraka("check", "--shard", "1").out
    assert json.loads(ostraka("check", "--shard", "1", "--json").out)["restoring"] == "shop.db"


@pytest.mark.parametrize("options", [(), ("--checksums-only",)])
def test_values_are_read_by_default(ostraka, client, monkeypatch, options):
    requested = []

    async def check_shards(client, shard, progress, *, read_values):
        requested.append(read_values)
        return [ShardCheck(shard)]

    monkeypatch.setattr(check, "check_shards", check_shards)
    ostraka("check", "--shard", "1", *options)
    assert requested == [not options]
