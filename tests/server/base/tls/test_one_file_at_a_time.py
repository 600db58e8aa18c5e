"""The certificate, key and CA files are replaced one at a time, and each change applies after the next reload."""

import asyncio
import shutil
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from ostraka._transport import TransportError
from ostraka._transport.grpc import GrpcTransport
from ostraka._transport.tls import Tls as ClientTls
from ostraka_server.api.grpc.handlers import Handler
from ostraka_server.api.grpc.server import listen, new_server
from ostraka_server.base.config import Address, Limits, Tls
from ostraka_server.base.tls import listening
from ostraka_server.base.tls.certificates import Certificates
from tests.certificates import create_certs
from tests.server.base.tls.listeners import Echo

HOST = "127.0.0.1"
METHOD = "/test.Echo/Echo"
PORTS = "replica", "http", "client"
CA_OF = {"replica": "ca.crt", "http": "http-ca.crt", "client": "client-ca.crt"}
"""The CA file that decides which certificates each port accepts."""


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    """The files of the node under test. Each port has a CA file of its own."""
    directory = create_certs(tmp_path / "certs", "n1", "n2", clients=("shop",))
    shutil.copy(directory / "client-ca.crt", directory / "http-ca.crt")
    return directory


def node(certs: Path) -> Certificates:
    files = {"ca": "ca.crt", "cert": "n1.crt", "key": "n1.key", "client_ca": "client-ca.crt", "http_ca": "http-ca.crt"}
    return Certificates(Tls(**{setting: certs / name for setting, name in files.items()}))


def replace(file: Path, content: bytes) -> None:
    """Replace a file atomically. Its inode changes, so the test does not depend on the resolution of timestamps."""
    file.with_suffix(".new").write_bytes(content)
    file.with_suffix(".new").replace(file)


def trust_too(certs: Path, other: Path) -> Path:
    """Add the CA in `other` to the node's CA file, as a rotation does first. Return a copy of the files from before."""
    before = shutil.copytree(certs, certs.with_name("before"))
    replace(certs / "ca.crt", (certs / "ca.crt").read_bytes() + (other / "ca.crt").read_bytes())
    return before


def signed_again(cert: Path, ca: Path, shorter_by: timedelta) -> bytes:
    """Return a certificate for the same key and names, signed by the CA in the directory `ca`."""
    old, issuer = (x509.load_pem_x509_certificate(file.read_bytes()) for file in (cert, ca / "ca.crt"))
    extensions = [each for each in old.extensions if not isinstance(each.value, x509.AuthorityKeyIdentifier)]
    key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key())  # The CAs have the same name.
    extensions.append(x509.Extension(key_id.oid, False, key_id))
    period = old.not_valid_before_utc, old.not_valid_after_utc - shorter_by
    builder = x509.CertificateBuilder(issuer.subject, old.subject, old.public_key(), 1, *period, extensions)
    key = serialization.load_pem_private_key((ca / "ca.key").read_bytes(), None)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


@asynccontextmanager
async def serving(port: str, certificates: Certificates) -> AsyncIterator[int]:
    """Open one of a node's ports with an echo service behind it, and yield its number."""
    if port != "client":
        contexts = certificates.replicas if port == "replica" else certificates.http
        listener = await listening.listen(Echo, Address(HOST, 0), contexts)
        try:
            yield listener.sockets[0].getsockname()[1]
        finally:
            listener.close()
        return

    async def echo(request: bytes, context: object) -> bytes:
        return request

    server = new_server(Limits(), {"/test.Echo/Echo": Handler(echo)})
    address = listen(server, Address(HOST, 0), certificates=certificates)
    await server.start()
    try:
        yield address.port
    finally:
        await server.stop(None)


async def calls(transport: GrpcTransport, number: int) -> bool:
    try:
        return await transport.unary(f"{HOST}:{number}", METHOD, b"hello", 30.0) == b"hello"
    except TransportError:
        return False


async def echoes(context: ssl.SSLContext, number: int) -> bool:
    try:
        reader, writer = await asyncio.open_connection(HOST, number, ssl=context)
    except OSError:
        return False
    try:
        writer.write(b"hello")
        return await reader.read(5) == b"hello"
    except OSError:
        return False
    finally:
        writer.transport.abort()


async def connects(port: str, number: int, ca: Path, own: Path) -> bool:
    """Return whether a new caller that trusts the CA in `ca` and has the certificate of n2 in `own` is served."""
    if port != "client":
        caller = Certificates(Tls(ca=ca / "ca.crt", cert=own / "n2.crt", key=own / "n2.key"))
        return await echoes(caller.to_replicas.get(), number)
    transport = GrpcTransport(tls=ClientTls(ca / "ca.crt", own / "n2.crt", own / "n2.key"))
    try:
        return await calls(transport, number)
    finally:
        await transport.close()


@pytest.mark.deep
@pytest.mark.parametrize("port", PORTS)
def test_a_port_presents_a_certificate_that_was_renewed_with_the_same_key(
    port: str, certs: Path, tmp_path: Path
) -> None:
    other = create_certs(tmp_path / "other", "n2")
    caller = trust_too(certs, other)
    certificates = node(certs)

    async def check() -> None:
        async with serving(port, certificates) as number:
            assert not await connects(port, number, ca=other, own=caller)
            replace(certs / "n1.crt", signed_again(certs / "n1.crt", other, timedelta(days=1)))
            certificates.reload()
            assert await connects(port, number, ca=other, own=caller)

    expiry = certificates.expiry()
    asyncio.run(check())
    assert certificates.expiry() == expiry - timedelta(days=1).total_seconds()


@pytest.mark.deep
@pytest.mark.parametrize("order", [("n1.crt", "n1.key"), ("n1.key", "n1.crt")], ids=["key last", "key first"])
@pytest.mark.parametrize("port", PORTS)
def test_a_port_keeps_the_old_pair_until_both_files_are_new(
    port: str, order: tuple[str, str], certs: Path, tmp_path: Path
) -> None:
    other = create_certs(tmp_path / "other", "n1", days=9)
    caller = trust_too(certs, other)
    certificates = node(certs)
    expiry = certificates.expiry()

    async def check() -> None:
        async with serving(port, certificates) as number:
            for name, ca in zip(order, (caller, other), strict=True):
                assert certificates.expiry() == expiry
                replace(certs / name, (other / name).read_bytes())
                certificates.reload()
                assert await connects(port, number, ca=ca, own=caller), name

    asyncio.run(check())
    assert certificates.expiry() < expiry


@pytest.mark.deep
@pytest.mark.parametrize("changed", CA_OF.values())
@pytest.mark.parametrize("port", PORTS)
def test_a_ca_file_changes_which_certificates_its_ports_accept(
    port: str, changed: str, certs: Path, tmp_path: Path
) -> None:
    other, before = create_certs(tmp_path / "other", "n2"), (certs / changed).read_bytes()
    trusted = shutil.copytree(certs, tmp_path / "trusted")

    async def check() -> None:
        certificates = node(certs)
        async with serving(port, certificates) as number:
            replace(certs / changed, before + (other / "ca.crt").read_bytes())
            certificates.reload()
            assert await connects(port, number, ca=trusted, own=other) == (changed in ("ca.crt", CA_OF[port]))
            replace(certs / changed, before)
            certificates.reload()
            assert not await connects(port, number, ca=trusted, own=other)

    asyncio.run(check())


@pytest.mark.deep
@pytest.mark.parametrize("name", ["n1.crt", "n1.key", "ca.crt", "own CA"])
@pytest.mark.parametrize("port", PORTS)
def test_a_port_works_while_one_file_is_empty_or_missing(port: str, name: str, certs: Path, tmp_path: Path) -> None:
    file, trusted = certs / (CA_OF[port] if name == "own CA" else name), shutil.copytree(certs, tmp_path / "trusted")
    other = create_certs(tmp_path / "other", "n2")

    async def check() -> None:
        certificates = node(certs)
        async with serving(port, certificates) as number:
            for damage in (lambda: replace(file, b""), file.unlink):
                damage()
                certificates.reload()
                assert await connects(port, number, ca=trusted, own=trusted)
                assert not await connects(port, number, ca=trusted, own=other)

    asyncio.run(check())


@pytest.mark.deep
@pytest.mark.parametrize("changed", ["ca.crt", "n2.crt", "n2.key"])
@pytest.mark.parametrize("port", ["replica", "client"])
def test_a_caller_uses_its_one_changed_file(port: str, changed: str, certs: Path, tmp_path: Path) -> None:
    """The caller is a node or the SDK. It is rejected until one last file is replaced."""
    own, other = shutil.copytree(certs, tmp_path / "own"), create_certs(tmp_path / "other", "n2")
    wrong = {"ca.crt": (other / "ca.crt").read_bytes(), "n2.key": (other / "n2.key").read_bytes()}
    if changed == "ca.crt":
        replace(own / "ca.crt", wrong["ca.crt"])
    elif changed == "n2.crt":
        replace(own / "n2.crt", signed_again(own / "n2.crt", other, timedelta()))
    else:
        replace(own / "n2.crt", (other / "n2.crt").read_bytes())
        replace(own / "n2.key", wrong["n2.key"])
    caller = Certificates(Tls(ca=own / "ca.crt", cert=own / "n2.crt", key=own / "n2.key"))

    async def check() -> None:
        transport = GrpcTransport(tls=caller.as_client)

        async def is_served() -> bool:
            async with serving(port, node(certs)) as number:  # A new port forces the caller to make a new connection.
                return await (
                    calls(transport, number) if port == "client" else echoes(caller.to_replicas.get(), number)
                )

        try:
            if changed == "n2.key":
                replace(own / "n2.crt", (certs / "n2.crt").read_bytes())
            caller.reload()
            assert not await is_served()
            replace(own / changed, (certs / changed).read_bytes())
            caller.reload()
            assert await is_served()
        finally:
            await transport.close()

    asyncio.run(check())


@pytest.mark.deep
@pytest.mark.parametrize("broken", ["n1.crt", "n1.key", "own CA", "untrusted pair"])
@pytest.mark.parametrize("port", PORTS)
def test_a_ca_is_removed_although_another_file_is_not_usable(
    port: str, broken: str, certs: Path, tmp_path: Path
) -> None:
    other = create_certs(tmp_path / "other", "n2")
    before = trust_too(certs, other)
    stranger = create_certs(tmp_path / "stranger", "n1")

    async def check() -> None:
        certificates = node(certs)
        async with serving(port, certificates) as number:
            assert await connects(port, number, ca=before, own=other)
            if broken == "untrusted pair":
                for name in "n1.crt", "n1.key":
                    replace(certs / name, (stranger / name).read_bytes())
            else:
                for name in ("client-ca.crt", "http-ca.crt") if broken == "own CA" else (broken,):
                    replace(certs / name, b"")

            replace(certs / "ca.crt", (before / "ca.crt").read_bytes())
            certificates.reload()
            assert not await connects(port, number, ca=before, own=other)
            assert await connects(port, number, ca=before, own=before)

    asyncio.run(check())
