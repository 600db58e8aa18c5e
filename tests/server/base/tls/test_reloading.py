"""After its start, a node touches its TLS files and its admin token only in the threads that reload them."""

import os
import shutil
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from ostraka._protocol import tokens
from ostraka._transport.tls import client_contexts, why_not_connected
from ostraka_server import __main__ as server_main
from ostraka_server.node import reloading
from ostraka_server.node.reloading import TOLERATED_S, Reloader
from ostraka_server.services.access.credentials import AdminToken
from tests.server.base.tls.handshakes import handshake
from tests.server.base.tls.organization import NODE_NAMES, Organization

TIMEOUT_S = 30


@pytest.fixture
def touched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The files in the test's directory that have been examined or opened, including by OpenSSL."""
    found: list[str] = []

    def record(owner: object, name: str) -> None:
        original = getattr(owner, name)

        def recorded(*arguments: Any, **options: Any) -> Any:
            found.extend(str(each) for each in arguments if str(each).startswith(str(tmp_path)))
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, recorded)

    record(os, "stat")
    record(Path, "open")
    record(ssl.SSLContext, "load_cert_chain")
    record(ssl.SSLContext, "load_verify_locations")
    return found


@pytest.mark.parametrize("has_changed", [False, True])
def test_using_the_certificates_touches_no_file(tmp_path: Path, touched: list[str], has_changed: bool) -> None:
    organization = Organization(tmp_path)
    node = organization.node("n1", names=NODE_NAMES, clients="people")
    shop = client_contexts(organization.client("shop")).get()
    if has_changed:
        organization.issue("n1", "nodes", "n1.db.example.com", days=9)
        node.reload()
    chain = node.as_client.cert.read_bytes()
    assert touched
    touched.clear()

    handshake(node.replicas, node.to_replicas.get())
    for port in node.http, node.for_clients(), node.for_grpc():
        handshake(port, shop)
        handshake(port, client_contexts(node.as_client).get())
    assert node.check_client(chain) == ""
    assert node.start() < node.expiry() and node.authorities()
    assert "may not trust the CA" in str(why_not_connected(EOFError(), node.as_client))
    assert touched == []


def test_the_admin_token_changes_only_by_a_reload(tmp_path: Path) -> None:
    text = "0123456789abcdef" * 4
    (tmp_path / "share").mkdir()
    (tmp_path / "share" / "token").write_text(text)
    token = AdminToken(tmp_path / "share" / "token")
    shutil.rmtree(tmp_path / "share")
    assert token.matches(tokens.hash_of(text))
    token.reload()
    assert not token.matches(tokens.hash_of(text)) and not token.matches(b"")


@pytest.fixture
def share(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """A file system on which each reload hangs until it is released, and then fails."""
    monkeypatch.setattr(reloading, "INTERVAL_S", 0.0)
    share = SimpleNamespace(began=threading.Semaphore(0), released=threading.Semaphore(0), time=0.0)

    def reload() -> None:
        share.began.release()
        share.released.acquire()
        raise RuntimeError("a bug")

    with closing(Reloader("n1", "TLS files", reload, SimpleNamespace(now=lambda: share.time))) as share.reloader:
        yield share
    share.released.release()


def test_a_reload_that_hangs_is_reported_and_one_that_fails_is_repeated(share: SimpleNamespace, caplog) -> None:
    assert share.began.acquire(timeout=TIMEOUT_S)
    assert list(share.reloader.findings()) == []
    share.time += TOLERATED_S
    (finding,) = share.reloader.findings()
    assert "reading its TLS files hangs" in finding.message

    share.released.release()
    assert share.began.acquire(timeout=TIMEOUT_S)
    assert list(share.reloader.findings()) == []
    assert "cannot reload the TLS files" in caplog.text


@pytest.mark.parametrize("has_token", [False, True])
@pytest.mark.parametrize("has_tls", [False, True])
def test_a_node_reloads_each_kind_of_file_that_it_has(monkeypatch, has_tls: bool, has_token: bool) -> None:
    node, certificates = Mock(), Mock()
    node.config.access.admin_token_file = Path("token") if has_token else None
    monkeypatch.setattr(server_main, "Reloader", lambda name, what, reload, clock: reload)
    expected = [certificates.reload] * has_tls + [node.guard.admin_token.reload] * has_token
    assert list(server_main._start_reloaders(node, certificates if has_tls else None)) == expected
