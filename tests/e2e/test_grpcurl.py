"""Every RPC by hand, as somebody would who has grpcurl and no .proto file."""

from __future__ import annotations

import asyncio
import base64
import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.commands import output, run
from tests.e2e.harness import SHARD, Cluster, running, tool

pytestmark = pytest.mark.e2e

Answer = dict[str, Any]


def _bytes(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


KEY, VALUE, END = _bytes("grpcurl/key"), _bytes("value"), _bytes("grpcurl/z")
COUNTER = _bytes("grpcurl-counter")
PUT = {"key": KEY, "value": VALUE, "prevKv": True}
READ = {"key": KEY, "rangeEnd": END}
TXN = {
    "compares": [{"key": KEY, "operator": "NOT_EQUAL", "version": "0"}, {"key": KEY, "rangeEnd": END, "value": VALUE}],
    "then": [
        {"get": {"key": KEY}},
        {"put": {"key": _bytes("grpcurl/txn"), "value": VALUE}},
        {"range": {**READ, "sortOrder": "DESCENDING", "limit": "1"}},
        {
            "txn": {
                "compares": [{"key": KEY, "operator": "GREATER", "modRevision": "0"}],
                "then": [{"delete": {"key": KEY}}],
            }
        },
    ],
    "otherwise": [{"get": {"key": KEY}}],
}
FRAME = {
    "calls": [
        {"id": 1, "timeoutMs": 5000, "command": {"put": PUT}},
        {"id": 2, "timeoutMs": 5000, "command": {"get": {"key": KEY}}},
        {"id": 3, "timeoutMs": 5000, "command": {"range": READ}},
        {"id": 4, "timeoutMs": 5000, "command": {"delete": READ}},
    ]
}
CLIENT = str(0x0123456789ABCDEF)
LEASE = "4711"
# The RPCs are called in this order. Watch and Observe run until their deadline. Compact gets the revision of the Put.
REQUESTS: dict[str, Answer] = {
    "ostraka.v1.KV.Put": PUT,
    "ostraka.v1.KV.Get": {"key": KEY},
    "ostraka.v1.KV.Range": READ,
    "ostraka.v1.Watch.Watch": {**READ, "initial": True},
    "ostraka.v1.KV.Txn": TXN,
    "ostraka.v1.KV.Delete": READ,
    "ostraka.v1.KV.Compact": {},
    "ostraka.v1.KV.Update": {"key": COUNTER, "increment": "-2", "expiry": "SET", "ttlMs": "60000", "prevKv": True},
    "ostraka.v1.KV.Ttl": {"key": COUNTER},
    "ostraka.v1.Lease.Grant": {"lease": LEASE, "ttlMs": "60000"},
    "ostraka.v1.Lease.Put": {"lease": LEASE, "put": PUT},
    "ostraka.v1.Lease.Renew": {"leases": [LEASE]},
    "ostraka.v1.Lease.KeepAlive": {"leases": [LEASE]},
    "ostraka.v1.Lease.Describe": {"lease": LEASE},
    "ostraka.v1.Lease.List": {},
    "ostraka.v1.Lease.Revoke": {"lease": LEASE},
    "ostraka.v1.Lock.Acquire": {"name": KEY, "owner": LEASE, "ttlMs": "60000"},
    "ostraka.v1.Lock.Describe": {"name": KEY},
    "ostraka.v1.Lock.List": {},
    "ostraka.v1.Lock.Observe": {"name": KEY},
    "ostraka.v1.Lock.Verify": {"name": KEY},
    "ostraka.v1.Lock.Proclaim": {"name": KEY, "value": VALUE},
    "ostraka.v1.Lock.Write": {"put": PUT},
    "ostraka.v1.Lock.Release": {"name": KEY, "owner": LEASE},
    "ostraka.v1.Lock.RaiseTokenFloor": {"name": KEY, "floor": "1"},
    "ostraka.v1.Session.Register": {"client": CLIENT},
    "ostraka.v1.Session.Close": {"client": CLIENT},
    "ostraka.v1.Exchange.Exchange": FRAME,
    "ostraka.v1.Cluster.Status": {},
    "ostraka.v1.Cluster.Members": {},
    "ostraka.v1.Cluster.Shards": {},
    "ostraka.v1.Cluster.TransferLeader": {"shard": SHARD, "node": "n2"},
    "ostraka.v1.Cluster.FinishUpgrade": {},
    "ostraka.v1.Cluster.Nodes": {},
    "grpc.health.v1.Health.Check": {"service": "ostraka.v1.KV"},
    "grpc.health.v1.Health.Watch": {"service": f"shard-{SHARD}"},
}
# Each change of the nodes, with a request that is rejected, its status, and a part of its message.
CHANGES: dict[str, tuple[Answer, str, str]] = {
    "ostraka.v1.Cluster.AddNode": ({"node": "n8"}, "FailedPrecondition", "no node named 'n8' is waiting"),
    "ostraka.v1.Cluster.ReplaceNode": (
        {"oldNode": "n2", "newNode": "n8"},
        "FailedPrecondition",
        "no node named 'n8' is waiting",
    ),
    "ostraka.v1.Cluster.RemoveNodes": ({"nodes": ["n2"], "dryRun": True}, "FailedPrecondition", "replace"),
}
SPLIT = "ostraka.v1.Cluster.Split"
WATCH_SECONDS = "1"


def _grpcurl(*arguments: str, stdin: str | None = None) -> str:
    return output(tool("grpcurl"), "-plaintext", *arguments, stdin=stdin)


def _call_all(endpoint: str) -> dict[str, list[Answer]]:
    """What answers each RPC."""
    answers: dict[str, list[Answer]] = {}
    for rpc, request in REQUESTS.items():
        if rpc == "ostraka.v1.KV.Compact":
            request = {"revision": answers["ostraka.v1.KV.Put"][0]["header"]["revision"]}
        if rpc in ("ostraka.v1.Lock.Verify", "ostraka.v1.Lock.Proclaim"):
            request = request | {"token": answers["ostraka.v1.Lock.Acquire"][0]["token"]}
        if rpc == "ostraka.v1.Lock.Write":
            fence = {"name": KEY, "token": answers["ostraka.v1.Lock.Acquire"][0]["token"]}
            request = request | {"fences": [fence]}
        answers[rpc] = _call(endpoint, rpc, json.dumps(request))
    return answers


def _call(endpoint: str, rpc: str, request: str) -> list[Answer]:
    """The messages that answer it."""
    service, _, method = rpc.rpartition(".")
    call = ("-d", "@", endpoint, f"{service}/{method}")
    if method in ("Watch", "Observe"):
        answer = run(tool("grpcurl"), "-plaintext", "-max-time", WATCH_SECONDS, *call, stdin=request)
        assert "DeadlineExceeded" in answer.stderr
        return _messages(answer.stdout)
    return _messages(_grpcurl(*call, stdin=request))


def _messages(text: str) -> list[Answer]:
    """JSON objects that stand one behind the other."""
    found: list[Answer] = []
    while text := text.lstrip():
        message, end = json.JSONDecoder().raw_decode(text)
        found.append(message)
        text = text[end:]
    return found


def test_every_rpc_that_the_nodes_list_is_called_here(cluster: Cluster) -> None:
    endpoint = cluster.endpoints[0]
    services = _grpcurl(endpoint, "list").split()
    reflection = [service for service in services if service.startswith("grpc.reflection.")]
    assert reflection, "grpcurl itself works by it"
    rpcs = [rpc for service in set(services) - set(reflection) for rpc in _grpcurl(endpoint, "list", service).split()]
    assert sorted(rpcs) == sorted((*REQUESTS, *CHANGES, SPLIT))


def test_a_shard_is_split(tmp_path: Path) -> None:
    """On a cluster of its own: others count on one shard."""

    async def split() -> None:
        async with running(tmp_path / "cluster") as cluster:
            request = json.dumps({"key": _bytes("m")})
            answer = await asyncio.to_thread(_grpcurl, "-d", request, cluster.endpoints[0], SPLIT)
            assert json.loads(answer)["key"] == _bytes("m")

    asyncio.run(split())


@pytest.mark.parametrize("rpc", CHANGES)
def test_an_impossible_change_of_the_nodes_is_rejected_with_its_reason(cluster: Cluster, rpc: str) -> None:
    request, status, why = CHANGES[rpc]
    rejected = run(tool("grpcurl"), "-plaintext", "-d", json.dumps(request), cluster.endpoints[0], rpc)
    assert rejected.returncode != 0
    assert f"Code: {status}" in rejected.stderr
    assert why in rejected.stderr


@pytest.mark.parametrize("rpc", [*REQUESTS, *CHANGES])
def test_an_rpc_and_its_messages_are_described(cluster: Cluster, rpc: str) -> None:
    endpoint = cluster.endpoints[0]
    service, _, method = rpc.rpartition(".")
    signature = re.search(rf"rpc {method} \((.*)\) returns \((.*)\);", _grpcurl(endpoint, "describe", service))
    assert signature
    for message in signature.groups():
        name = message.split()[-1].removeprefix(".")
        assert f"message {name.rpartition('.')[2]} {{" in _grpcurl(endpoint, "describe", name)


def test_every_rpc_answers_on_every_node(cluster: Cluster) -> None:
    for endpoint in cluster.endpoints:
        answers = _call_all(endpoint)
        assert answers["ostraka.v1.KV.Get"][0]["kv"]["value"] == VALUE
        assert [kv["key"] for kv in answers["ostraka.v1.KV.Range"][0]["kvs"]] == [KEY]
        assert [event["kv"]["key"] for event in answers["ostraka.v1.Watch.Watch"][0]["events"]] == [KEY]
        _check_transaction(answers["ostraka.v1.KV.Txn"][0])
        assert answers["ostraka.v1.KV.Delete"][0]["deleted"] == "1"
        _check_update(answers["ostraka.v1.KV.Update"][0], answers["ostraka.v1.KV.Ttl"][0])
        assert answers["ostraka.v1.Lease.Describe"][0]["leases"][0]["keys"] == [KEY]
        assert answers["ostraka.v1.Lease.Revoke"][0]["deleted"] == "1"
        assert answers["ostraka.v1.Lock.Observe"][0]["locks"][0]["holder"]["owner"] == LEASE
        assert answers["ostraka.v1.Lock.Verify"][0]["held"] is True
        assert answers["ostraka.v1.Lock.Write"][0]["put"]["header"]["shard"] == SHARD
        assert answers["ostraka.v1.Lock.Release"][0]["released"] is True
        for shard_rpc in ("KV.Compact", "Session.Register", "Session.Close"):
            assert answers[f"ostraka.v1.{shard_rpc}"][0]["header"]["shard"] == SHARD
        _check_exchange(answers["ostraka.v1.Exchange.Exchange"])
        assert answers["ostraka.v1.Cluster.Status"][0]["ready"] is True
        assert len(answers["ostraka.v1.Cluster.Members"][0]["members"]) == len(cluster.endpoints)
        assert [shard["shard"] for shard in answers["ostraka.v1.Cluster.Shards"][0]["shards"]] == [SHARD]
        active = [node["node"] for node in answers["ostraka.v1.Cluster.Nodes"][0]["nodes"] if node["state"] == "ACTIVE"]
        assert sorted(active) == [member.name for member in cluster]
        assert answers["grpc.health.v1.Health.Check"] == [{"status": "SERVING"}]
        assert answers["grpc.health.v1.Health.Watch"] == [{"status": "SERVING"}]


def _check_update(update: Answer, ttl: Answer) -> None:
    before = int(base64.b64decode(update["prev_kv"]["value"])) if "prev_kv" in update else 0
    assert int(update["number"]) == before - 2
    assert (ttl["exists"], ttl["lease"]) == (True, update["lease"])
    assert 0 < int(ttl["remaining_ms"]) <= 60_000


def _check_transaction(answer: Answer) -> None:
    assert answer["succeeded"] is True
    get, put, found, nested = answer["responses"]
    assert get["get"]["kv"]["value"] == VALUE
    assert put["put"]["header"]["revision"] == answer["header"]["revision"]
    assert [kv["key"] for kv in found["range"]["kvs"]] == [_bytes("grpcurl/txn")]
    assert (found["range"]["more"], found["range"]["count"]) == (True, "2")
    assert nested["txn"]["succeeded"] is True
    assert nested["txn"]["responses"][0]["delete"]["deleted"] == "1"


def _check_exchange(frames: list[Answer]) -> None:
    """Calls of one frame are concurrent: reads may see the key before the put, and after the delete."""
    replies = {reply["id"]: reply for frame in frames for reply in frame["replies"]}
    assert {id_: next(kind for kind in reply if kind != "id") for id_, reply in replies.items()} == {
        "1": "put",
        "2": "get",
        "3": "range",
        "4": "delete",
    }


def test_a_watch_replays_the_changes_between_two_revisions_and_ends(cluster: Cluster) -> None:
    endpoint, key = cluster.endpoints[0], {"key": _bytes("grpcurl-watched")}
    put = _call(endpoint, "ostraka.v1.KV.Put", json.dumps({**key, "value": VALUE}))[0]["header"]["revision"]
    deleted = _call(endpoint, "ostraka.v1.KV.Delete", json.dumps(key))[0]["header"]["revision"]
    request = json.dumps({**key, "afterRevision": put, "untilRevision": deleted, "prevKv": True})
    started, last = _messages(_grpcurl("-d", request, endpoint, "ostraka.v1.Watch/Watch"))
    assert [(event["kind"], event["prev_kv"]["value"]) for event in last["events"]] == [("DELETE", VALUE)]
    assert [each["position"]["parts"][0]["revision"] for each in (started, last)] == [put, deleted]


def test_a_refusal_says_why(cluster: Cluster) -> None:
    refused = run(tool("grpcurl"), "-plaintext", "-d", "{}", cluster.endpoints[0], "ostraka.v1.KV/Put")
    assert refused.returncode != 0
    assert "InvalidArgument" in refused.stderr
    assert "key is empty" in refused.stderr
