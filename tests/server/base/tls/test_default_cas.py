"""A client without `ca` trusts the system's CAs, which need not be root CAs."""

import ssl
from contextlib import nullcontext, suppress

import pytest

from ostraka._transport.tls import Tls, client_contexts
from tests.server.base.tls.organization import Organization


@pytest.mark.parametrize(("installed", "is_trusted"), [("root", True), ("nodes", True), ("people", False)])
def test_a_node_is_trusted_if_the_system_has_any_ca_of_its_chain(tmp_path, monkeypatch, installed, is_trusted):
    organization = Organization(tmp_path)
    monkeypatch.delenv("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(organization.crt(installed)))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(organization.crt("n1"), organization.key("n1"))

    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialed = client_contexts(Tls()).get().wrap_bio(back, there, server_hostname="n1.db.example.com")
    with nullcontext() if is_trusted else pytest.raises(ssl.SSLCertVerificationError):
        for side in 3 * (dialed, server.wrap_bio(there, back, server_side=True)):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        assert dialed.version() is not None
