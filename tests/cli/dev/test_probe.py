"""`ostraka dev` reports a node as ready only once it has the requested shards."""

import ssl
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from cryptography import x509

from ostraka.errors import ConnectionLost
from ostraka.testing._devcluster.plan import plan
from ostraka.testing._devcluster.ports import HOST
from ostraka_cli.access import certificate_authority
from ostraka_cli.dev import command as dev
from ostraka_cli.dev import probe
from tests.cli.fakes import FakeClient

(NODE,) = plan(1, Path("unused"), 7400)


@pytest.fixture(autouse=True)
def readiness(client: FakeClient, monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Set up a node with shards at "" and "m". The list holds its next responses to /readyz; the default is ready."""
    responses: list[bool] = []
    client.shards_response.header.node = "n1"
    for start in (b"", b"m"):
        client.shards_response.shards.add(start=start, leader_node="n1")
    monkeypatch.setattr(probe, "Client", lambda *_, **__: client)
    monkeypatch.setattr(probe, "_passes_readiness_check", lambda _: responses.pop(0) if responses else True)
    return responses


def test_every_split_key_needs_a_shard_with_a_leader(client: FakeClient) -> None:
    assert probe.is_ready(NODE, [b"m"])
    assert not probe.is_ready(NODE, [b"m", b"t"])
    new = client.shards_response.shards.add(start=b"t")
    assert not probe.is_ready(NODE, [b"m", b"t"])
    new.leader_node = "n2"
    assert probe.is_ready(NODE, [b"m", b"t"])


def test_the_node_must_still_be_ready_once_it_has_the_shards(readiness: list[bool]) -> None:
    readiness += [True, False]
    assert not probe.is_ready(NODE, [b"m"])


def test_a_failure_or_a_response_from_another_node_does_not_count(client: FakeClient) -> None:
    client.failures = [ConnectionLost("connection refused")]
    assert not probe.is_ready(NODE, [b"m"])
    client.shards_response.header.node = "n2"
    assert not probe.is_ready(NODE, [b"m"])


@pytest.mark.parametrize(("option", "variable", "ready"), [(["t"], "m", False), ([], "t", False), (["m"], "t", True)])
def test_the_keys_come_from_the_option_or_else_the_environment(monkeypatch, tmp_path, option, variable, ready) -> None:
    class ProbeOnce:
        def __init__(self, files, *_, probe, **__) -> None:
            self.run = lambda: probe(files.nodes[0])

    monkeypatch.setattr(dev, "Processes", ProbeOnce)
    monkeypatch.setattr(dev, "is_pending", lambda _: False)
    monkeypatch.setenv("OSTRAKA_SPLIT_AT", variable)
    assert dev.run_cluster(plan(1, tmp_path, 7400), tmp_path, lambda _: [], option) is ready


def test_no_shard_may_have_more_than_the_requested_replicas(client: FakeClient) -> None:
    first, second = client.shards_response.shards
    first.replica_nodes[:] = ["n1", "n2", "n3"]
    second.replica_nodes[:] = ["n1", "n2", "n3", "n4"]
    assert not probe.is_ready(NODE, [], replicas=3)
    del second.replica_nodes[1]
    assert probe.is_ready(NODE, [], replicas=3)
    client.failures = [ConnectionLost("connection refused")]
    assert not probe.is_ready(NODE, [], replicas=3)


def test_the_probe_accepts_a_ca_without_key_usage_as_nodes_do(tmp_path, monkeypatch) -> None:
    class Pending(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.wfile.write(b"HTTP/1.0 503 Unavailable\r\n\r\nostraka node add")

    with monkeypatch.context() as patch:  # `openssl req -x509` creates such a CA.
        other_extension = x509.InhibitAnyPolicy(0)
        patch.setattr(certificate_authority, "_usage", lambda **_: other_extension)
        ca = certificate_authority.Authority.load_or_create(tmp_path / "ca.crt", tmp_path / "ca.key", "mine")
    ca.sign(tmp_path / "n1.crt", tmp_path / "n1.key", "n1", [HOST], days=1)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "n1.crt", tmp_path / "n1.key")
    monkeypatch.setattr(probe, "_HTTP_TIMEOUT_S", 60)

    with HTTPServer((HOST, 0), Pending) as server, ThreadPoolExecutor(1) as pool:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        pool.submit(server.handle_request)
        assert probe.is_pending(replace(NODE, certs=tmp_path, http_port=server.server_port))
