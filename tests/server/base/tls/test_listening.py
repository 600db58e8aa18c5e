"""Accepted connections are upgraded to TLS, on each event loop that nodes use."""

import asyncio
import logging
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from ostraka._util.clock import BootClock
from ostraka._util.waiting import within
from ostraka_server.base.config import Address
from ostraka_server.base.tls.certificates import Certificates
from ostraka_server.base.tls.listening import HANDSHAKES_MAX, listen
from tests.certificates import EXPIRED, create_certs
from tests.server.base.tls.listeners import LOOPS, Echo, certificates_of

TIMEOUT_S = 10.0


def run(loop: Callable[[], asyncio.AbstractEventLoop], test: Coroutine[Any, Any, None]) -> None:
    async def bounded() -> None:
        clock = BootClock()
        assert await within(clock, clock.now() + TIMEOUT_S, test), "the test timed out"

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(bounded())


@asynccontextmanager
async def listening(certificates: Certificates) -> AsyncIterator[tuple[str, int]]:
    server = await listen(Echo, Address("127.0.0.1", 0), certificates.replicas)
    try:
        yield server.sockets[0].getsockname()
    finally:
        server.close()


async def echoed(address: tuple[str, int], context: ssl.SSLContext | None) -> bytes:
    """Connect with this context and return the echo, or empty bytes if the server closes the connection."""
    try:
        reader, writer = await asyncio.open_connection(*address, ssl=context)
        writer.write(b"hello")  # This may arrive together with the end of the handshake.
        response = await reader.read(5)
        writer.close()
    except OSError, ssl.SSLError:
        return b""
    return response


@pytest.mark.deep
@LOOPS
def test_a_peer_with_a_valid_certificate_is_served_and_other_peers_are_logged(
    loop: Callable[[], asyncio.AbstractEventLoop], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ours, foreign = create_certs(tmp_path / "ours", "n1", "n2"), create_certs(tmp_path / "foreign", "n2")
    create_certs(ours, "late", days=EXPIRED)
    anonymous = ssl.create_default_context(cafile=ours / "ca.crt")
    anonymous.check_hostname = False
    stranger = certificates_of(foreign, "n2").to_replicas.get()
    stranger.verify_mode = ssl.CERT_NONE

    async def connect() -> None:
        async with listening(certificates_of(ours, "n1")) as address:
            assert await echoed(address, certificates_of(ours, "n2").to_replicas.get()) == b"hello"
            assert await echoed(address, anonymous) == b""
            assert await echoed(address, stranger) == b""
            assert await echoed(address, certificates_of(ours, "late").to_replicas.get()) == b""
            assert await echoed(address, None) == b""

    with caplog.at_level(logging.WARNING, "ostraka.tls"):
        run(loop, connect())
    reasons = [record.fields["why"] for record in caplog.records]  # type: ignore[attr-defined]
    assert reasons[0] == "the peer presented no certificate"
    assert "unable to get local issuer certificate" in reasons[1] or "self-signed" in reasons[1]
    assert reasons[2] == "the peer's certificate was rejected: certificate has expired"
    assert len(reasons) == 4


@pytest.mark.deep
@LOOPS
def test_renewed_files_apply_to_the_next_connection(
    loop: Callable[[], asyncio.AbstractEventLoop], tmp_path: Path
) -> None:
    certs = create_certs(tmp_path, "n1", "n2")

    async def connect() -> None:
        certificates = certificates_of(certs, "n1")
        async with listening(certificates) as address:
            serial_numbers = []
            for _ in range(2):
                _, writer = await asyncio.open_connection(*address, ssl=certificates_of(certs, "n2").to_replicas.get())
                serial_numbers.append(writer.get_extra_info("peercert")["serialNumber"])
                writer.close()
                create_certs(certs, "n1")
                certificates.reload()
            assert len(set(serial_numbers)) == 2

    run(loop, connect())


@pytest.mark.deep
@LOOPS
def test_the_number_of_unfinished_handshakes_is_limited(
    loop: Callable[[], asyncio.AbstractEventLoop], tmp_path: Path
) -> None:
    certs = create_certs(tmp_path, "n1", "n2")

    async def connect() -> None:
        async with listening(certificates_of(certs, "n1")) as address:
            silent = [await asyncio.open_connection(*address) for _ in range(HANDSHAKES_MAX + 1)]
            ended = [asyncio.ensure_future(reader.read(1)) for reader, _ in silent]
            done, waiting = await asyncio.wait(ended, return_when=asyncio.FIRST_COMPLETED)
            assert len(done) == 1, "only the connection beyond the limit may be closed"
            for each in waiting:
                each.cancel()
            for _, writer in silent:
                writer.close()

    run(loop, connect())


@pytest.mark.deep
@LOOPS
@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::"])
def test_a_wildcard_address_accepts_ipv4_and_ipv6(
    loop: Callable[[], asyncio.AbstractEventLoop], wildcard: str, secure: bool, tmp_path: Path
) -> None:
    certificates = certificates_of(create_certs(tmp_path, "n1"), "n1")
    accepting, connecting = (certificates.replicas, certificates.to_replicas.get()) if secure else (None, None)

    async def connect() -> None:
        server = await listen(Echo, Address(wildcard, 0), accepting)
        port = server.sockets[0].getsockname()[1]
        try:
            assert [await echoed((host, port), connecting) for host in ("127.0.0.1", "::1")] == [b"hello"] * 2
            with pytest.raises(OSError, match="in use"):
                await listen(Echo, Address(wildcard, port), accepting)
        finally:
            server.close()

    run(loop, connect())


@pytest.mark.parametrize("has_ipv6", [False, True], ids=["no IPv6", "IPv6 port in use"])
def test_a_wildcard_address_works_without_ipv6(has_ipv6: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def connect() -> None:
        with socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True) as probe:
            port = probe.getsockname()[1]  # It is free in both families.
        monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: has_ipv6)
        with socket.create_server(("::1", port), family=socket.AF_INET6):
            server = await listen(Echo, Address("0.0.0.0", port), None)
            assert await echoed(("127.0.0.1", port), None) == b"hello"
            server.close()

    run(asyncio.new_event_loop, connect())
