"""The gRPC port of etcd's API on a real node: its limits, its connections, its shutdown and what it does not serve."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from queue import SimpleQueue
from typing import Any

import click
import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckResponse

from ostraka.testing import Cluster
from ostraka_cli.app import ostraka
from ostraka_server.api.etcd.errors import Known
from ostraka_server.api.etcd.methods import _ALTERNATIVES
from ostraka_server.wire import etcd_pb2 as etcd

pytestmark = pytest.mark.e2e

WAIT_S = 60.0
CONNECTION_AGE_MS = 1000


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, etcd=True, settings={"limits.connection_age_ms": CONNECTION_AGE_MS}) as started:
        yield started


@pytest.fixture
def channel(cluster: Cluster) -> Iterator[grpc.Channel]:
    cluster.heal()
    with grpc.insecure_channel(str(cluster.nodes[0].etcd_address), [("grpc.use_local_subchannel_pool", 1)]) as opened:
        yield opened


def call(channel: grpc.Channel, path: str, request: bytes) -> Any:
    """Return the serialized response, or the status code and the message of the error."""
    try:
        return channel.unary_unary(path)(request, timeout=WAIT_S)
    except grpc.RpcError as error:
        return error.code(), error.details()


def put(channel: grpc.Channel, size: int) -> Any:
    return call(channel, "/etcdserverpb.KV/Put", etcd.PutRequest(key=b"k", value=bytes(size)).SerializeToString())


def watch(channel: grpc.Channel, requests: SimpleQueue[bytes | None]) -> Any:
    """Start a watch of the key `k`, and return its responses once it has been created."""
    requests.put(etcd.WatchRequest(create_request={"key": b"k"}).SerializeToString())
    method = channel.stream_stream("/etcdserverpb.Watch/Watch", response_deserializer=etcd.WatchResponse.FromString)
    responses = method(iter(requests.get, None), timeout=WAIT_S)
    assert next(responses).created
    return responses


@pytest.fixture
def requests() -> Iterator[SimpleQueue[bytes | None]]:
    queue = SimpleQueue[bytes | None]()
    yield queue
    queue.put(None)


def test_requests_have_the_size_limit_of_etcd(channel: grpc.Channel) -> None:
    assert isinstance(put(channel, (3 << 19) - 100), bytes)
    assert put(channel, 3 << 19) == (grpc.StatusCode.INVALID_ARGUMENT, Known.REQUEST_TOO_LARGE.message)
    assert put(channel, 2 << 20)[0] is grpc.StatusCode.RESOURCE_EXHAUSTED


def test_a_malformed_request_fails_only_its_own_rpc(channel: grpc.Channel, requests: Any, cluster: Cluster) -> None:
    assert call(channel, "/etcdserverpb.KV/Range", b"\xff")[0] is grpc.StatusCode.INVALID_ARGUMENT
    responses = watch(channel, requests)
    requests.put(b"\xff")
    assert responses.code() is grpc.StatusCode.INVALID_ARGUMENT
    health = HealthCheckResponse.FromString(call(channel, "/grpc.health.v1.Health/Check", b""))
    assert health.status == HealthCheckResponse.SERVING
    assert "Traceback" not in cluster.logs()


@pytest.mark.parametrize("name", _ALTERNATIVES)
def test_an_unsupported_method_names_a_command_that_exists(channel: grpc.Channel, name: str) -> None:
    code, message = call(channel, f"/etcdserverpb.{name}", b"\x0a\x01x")
    assert code is grpc.StatusCode.UNIMPLEMENTED
    ((words, _),) = re.findall(r"`ostraka ([a-z ]+?)( --[a-z-]+)?`", message)
    command: Any = ostraka
    for word in words.split():
        command = command.get_command(click.Context(command), word)
    assert command is not None


def test_a_connection_outlasts_those_of_the_client_port(channel: grpc.Channel, cluster: Cluster) -> None:
    def states_of(each: grpc.Channel) -> SimpleQueue[grpc.ChannelConnectivity]:
        states = SimpleQueue[grpc.ChannelConnectivity]()
        each.subscribe(states.put, try_to_connect=True)
        while states.get(timeout=WAIT_S) is not grpc.ChannelConnectivity.READY:
            pass
        return states

    changes = states_of(channel)
    for _ in range(2):  # The maximum age has jitter.
        with grpc.insecure_channel(cluster.endpoints, [("grpc.use_local_subchannel_pool", 1)]) as native:
            assert states_of(native).get(timeout=WAIT_S) is grpc.ChannelConnectivity.IDLE
    assert changes.empty()


def test_a_stopping_node_ends_its_streams(channel: grpc.Channel, requests: Any, cluster: Cluster) -> None:
    responses = watch(channel, requests)
    os.kill(cluster.nodes[0].pid, signal.SIGTERM)
    assert responses.code() is grpc.StatusCode.UNAVAILABLE
    assert os.waitid(os.P_PID, cluster.nodes[0].pid, os.WEXITED | os.WNOWAIT).si_status == 0  # type: ignore[union-attr]
    assert "Traceback" not in cluster.logs()
    cluster.nodes[0].kill()


def test_a_node_without_these_ports_does_not_import_the_api() -> None:
    program = "import sys, ostraka_server.__main__, ostraka_server.node.endpoints; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True).stdout
    assert "node.endpoints" in modules
    assert "api.etcd" not in modules and "etcd_pb2" not in modules
