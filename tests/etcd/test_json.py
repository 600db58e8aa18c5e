"""Sends the same HTTP requests to the JSON gateway and to a real etcd, and compares the responses."""

import json
from contextlib import closing
from http.client import HTTPConnection, HTTPResponse
from typing import Any

import pytest

from tests.etcd.differential.connection import TIMEOUT_S, Connection
from tests.etcd.differential.runner import clear
from tests.etcd.servers import DevCluster

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.ci]

ALL = '"key": "AA==", "range_end": "AA=="'

REQUESTS = [
    ("/v3/lease/grant", '{"TTL": 600, "ID": "7"}'),
    ("/v3/lease/grant", '{"TTL": "600", "ID": 7}'),
    ("/v3/lease/grant", '{"TTL": 600.0}'),
    ("/v3/kv/put", '{"key": "YQ==", "value": "+/+/", "lease": 7}'),
    ("/v3/kv/put", '{"key": "Yg==", "value": null, "unknown": {"a": [1]}}'),
    ("/v3/kv/put", '{"key": [98], "value": "M\\nQ==", "prevKv": true} ignored'),
    ("/v3/kv/put", '{"key": "Yw==", "lease": "99"}'),
    ("/v3/kv/put", '{"key": "YQ==", "value": "%s"}' % ("A" * 2_200_000)),
    *(("/v3/kv/range", body) for body in ("", "null", "[]", "{", '{"Key": "YQ=="}', '{"key": "YQ"}', '{"key": 1}')),
    ("/v3beta/kv/range", '{"key": "YQ=="}'),
    ("/v3/kv/range", f'{{{ALL}, "sort_order": "DESCEND", "limit": "1"}}'),
    ("/v3/kv/range", f'{{{ALL}, "sortOrder": 1, "sortTarget": "VERSION", "keys_only": true}}'),
    ("/v3/kv/range", f'{{{ALL}, "countOnly": true, "count_only": false}}'),
    ("/v3/kv/range", f'{{{ALL}, "sort_order": "descend"}}'),
    ("/v3/kv/range", f'{{{ALL}, "keys_only": "true"}}'),
    ("/v3/kv/range", f'{{{ALL}, "revision": 9223372036854775807}}'),
    ("/v3/kv/range", f'{{{ALL}, "revision": 9223372036854775808}}'),
    ("/v3/kv/range", f'{{{ALL}, "revision": 1}}'),
    ("/v3/kv/txn", '{"success": null}'),
    ("/v3/kv/txn", '{"success": {}}'),
    (
        "/v3/kv/txn",
        '{"compare": [{"key": "Yw==", "target": "CREATE", "result": "EQUAL", "create_revision": 0}], "success": ['
        '{"request_put": {"key": "Yw=="}}, {"requestRange": {"key": "Yw=="}},'
        '{"request_delete_range": {"key": "Yg==", "prev_kv": true}}]}',
    ),
    ("/v3/kv/txn", '{"compare": [{"key": "Yw==", "target": 3, "value": "eA=="}]}'),
    ("/v3/lease/keepalive", ""),
    ("/v3/lease/keepalive", '{"ID": 7}\n{"ID": "8"}'),
    ("/v3/lease/timetolive", '{"ID": 8}'),
    ("/v3/kv/lease/timetolive", '{"ID": 8, "keys": true}'),
    ("/v3/kv/lease/leases", ""),
    ("/v3/election/leader", '{"name": "eA=="}'),
    ("/v3/lock/unlock", '{"key": "eA=="}'),
    ("/v3/kv/lease/revoke", '{"ID": 7}'),
    ("/v3/lease/revoke", '{"ID": 7}'),
    ("/v3/kv/deleterange", f'{{{ALL}, "prev_kv": true}}'),
    ("/v3/kv/compaction", '{"revision": 1}'),
    ("/v3/auth/authenticate", '{"name": "a", "password": "b"}'),
]


class Side:
    """A persistent connection to one server, whose revisions are reported relative to `base`."""

    def __init__(self, address: str, base: int) -> None:
        self.address, self.base = address, base
        self.http = HTTPConnection(address, timeout=TIMEOUT_S)

    def close(self) -> None:
        self.http.close()

    def post(self, path: str, body: str) -> tuple[int, list[Any]]:
        self.http.request("POST", path, body)
        response = self.http.getresponse()
        return response.status, [self.parse(line) for line in response.read().splitlines()]

    def parse(self, text: bytes) -> Any:
        return json.loads(text, object_hook=self._normalize)

    def _normalize(self, fields: dict[str, Any]) -> dict[str, Any]:
        """Reduce what differs between clusters to its type, as well as the messages that no client compares."""
        is_compared = fields.get("message", "").startswith(("etcdserver:", "election:"))
        for name, value in fields.items():
            if name in ("cluster_id", "member_id", "raft_term") or (name in ("error", "message") and not is_compared):
                fields[name] = type(value)
            elif name.endswith("revision"):
                fields[name] = (type(value), int(value) - self.base)
        return fields


def _read_chunk(response: HTTPResponse) -> bytes:
    size = int(response.fp.readline(), 16)
    return response.fp.read(size + 2)[:-2]


def _run(address: str, control: Connection) -> tuple[list[Any], list[Any]]:
    """Return the response to each request, and the chunks of a watch that replays some of their changes."""
    with closing(Side(address, clear(control))) as side:
        responses = [side.post(*each) for each in REQUESTS]
        create = {"key": "Yg==", "start_revision": side.base + 1, "prevKv": True, "filters": ["NOPUT"]}
        side.http.request("POST", "/v3/watch", json.dumps({"create_request": create}))
        with side.http.getresponse() as stream:
            created, deleted = (side.parse(_read_chunk(stream))["result"] for _ in range(2))
        return responses, [created, deleted["events"]]


def test_responses_equal_those_of_etcd(real_etcd: Connection, dev_etcd: DevCluster, remote_etcd: Connection) -> None:
    expected, expected_watch = _run(real_etcd.address, real_etcd)
    found, found_watch = _run(dev_etcd.http_without_replica, remote_etcd)
    for (path, body), ours, theirs in zip(REQUESTS, found, expected, strict=True):
        assert ours == theirs, f"{path} {body:.200}"
    assert found_watch == expected_watch


def test_the_member_list_has_the_json_addresses(dev_etcd: DevCluster) -> None:
    with closing(Side(dev_etcd.http_with_replica, 0)) as side:
        _, (listing,) = side.post("/v3/cluster/member/list", "")
    urls = {url for member in listing["members"] for url in member["clientURLs"]}
    assert urls == {f"http://{dev_etcd.http_with_replica}", f"http://{dev_etcd.http_without_replica}"}
