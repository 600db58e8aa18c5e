"""What etcd's clients see of a real node that waits to join, and of one that has been removed."""

import json
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest

from ostraka_server.wire import etcd_pb2 as etcd
from tests.e2e.commands import OSTRAKA, output
from tests.e2e.foreground import START_SECONDS_MAX, endpoints, in_foreground
from tests.e2e.member import environment
from tests.etcd.clients.etcdctl import Etcdctl
from tests.etcd.differential.connection import TIMEOUT_S, Connection
from tests.etcd.servers import wait_for

pytestmark = [pytest.mark.e2e, pytest.mark.long]

RESEND = "there is no connection available"


def range_error(address: str) -> str:
    """Return the message of a read that must fail with UNAVAILABLE."""
    with closing(Connection(address)) as connection, pytest.raises(grpc.RpcError) as caught:
        connection.call("Range", etcd.RangeRequest(key=b"k"))
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    return caught.value.details()


def metrics(address: str) -> list[str]:
    with closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode().splitlines()


def test_clients_avoid_a_pending_node_and_leave_a_removed_one(tmp_path: Path) -> None:
    lingering = environment() | {"OSTRAKA_PLACEMENT_REMOVED_LINGER_MS": "3600000"}
    with in_foreground([OSTRAKA, "dev", "--etcd", "--nodes=1", "--base-port=0"], tmp_path, lingering) as banner:
        output(OSTRAKA, "dev", f"--data-dir={tmp_path / 'data'}", "--add-node", "--pending")
        old, new = (node["etcd_address"] for node in json.loads((tmp_path / "data/cluster.json").read_text())["nodes"])
        wait_for("the pending node", lambda: "ostraka node" in range_error(new))
        assert "etcd_server_has_leader 0.0" in metrics(new)
        assert RESEND in Etcdctl(new).run("put", "k", "rejected").stderr
        for _ in range(5):  # Each process chooses its first endpoint anew.
            Etcdctl(f"{new},{old}").words("put", "k", "v")
        assert any(line.startswith("etcd_mvcc_db_total_size_in_bytes ") for line in metrics(old))

        with closing(Connection(old)) as connection:
            lease = connection.call("LeaseGrant", etcd.LeaseGrantRequest(TTL=3600)).ID
            streams = [connection.open(name, START_SECONDS_MAX) for name in ("Watch", "Watch", "LeaseKeepAlive")]
            requests = etcd.WatchRequest(create_request={"key": b"k"}), etcd.WatchRequest(progress_request={})
            for (queue, responses), request in zip(streams, (*requests, etcd.LeaseId(ID=lease)), strict=True):
                queue.put(request)
                next(responses)
            output(OSTRAKA, "node", "replace", "n1", "n2", f"--endpoints={endpoints(banner)}", f"--timeout={TIMEOUT_S}")
            for queue, responses in streams:
                assert responses.code() is grpc.StatusCode.UNAVAILABLE
                queue.put(None)
        range_error(old)
        both = Etcdctl(f"{old},{new}")
        assert both.json("get", "k")["kvs"][0]["version"] == 5
        assert [each["clientURLs"] for each in both.json("member", "list")["members"]] == [[f"http://{new}"]]
