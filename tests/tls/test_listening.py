"""Connections that become TLS ones after they were taken, on each event loop that nodes run on."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import uvloop

from ostraka.clock import BootClock
from ostraka_server.config import Address, Tls
from ostraka_server.shard.transfer import within
from ostraka_server.tls.certificates import Certificates
from ostraka_server.tls.listening import HANDSHAKES_MAX, listen
from tests.certificates import EXPIRED, made

LOOPS = pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])
PATIENCE_S = 10.0


class Echo(asyncio.Protocol):
    """Says back what comes, and then no more."""

    def __init__(self) -> None:
        self.transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


def run(loop: Callable[[], asyncio.AbstractEventLoop], test: Coroutine[Any, Any, None]) -> None:
    async def bounded() -> None:
        clock = BootClock()
        assert await within(clock, clock.now() + PATIENCE_S, test), "it hangs"

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(bounded())


@asynccontextmanager
async def listening(certificates: Certificates) -> AsyncIterator[tuple[str, int]]:
    server = await listen(Echo, Address("127.0.0.1", 0), certificates.replicas)
    try:
        yield server.sockets[0].getsockname()
    finally:
        server.close()


def of(certs: Path, node: str) -> Certificates:
    return Certificates(Tls(ca=certs / "ca.crt", cert=certs / f"{node}.crt", key=certs / f"{node}.key"))


async def echoed(address: tuple[str, int], context: ssl.SSLContext | None) -> bytes:
    """What the port says to a connection with this context; nothing where it ends it."""
    try:
        reader, writer = await asyncio.open_connection(*address, ssl=context)
        writer.write(b"hello")  # at once: it may arrive with the end of the handshake
        answer = await reader.read(5)
        writer.close()
    except (OSError, ssl.SSLError):
        return b""
    return answer


@LOOPS
def test_who_has_a_certificate_is_heard_and_others_are_told_of(
    loop: Callable[[], asyncio.AbstractEventLoop], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ours, foreign = made(tmp_path / "ours", "n1", "n2"), made(tmp_path / "foreign", "n2")
    made(ours, "late", days=EXPIRED)
    nobody = ssl.create_default_context(cafile=ours / "ca.crt")
    nobody.check_hostname = False
    stranger = of(foreign, "n2").to_replicas.get()
    stranger.verify_mode = ssl.CERT_NONE

    async def connect() -> None:
        async with listening(of(ours, "n1")) as address:
            assert await echoed(address, of(ours, "n2").to_replicas.get()) == b"hello"
            assert await echoed(address, nobody) == b""
            assert await echoed(address, stranger) == b""
            assert await echoed(address, of(ours, "late").to_replicas.get()) == b""
            assert await echoed(address, None) == b""

    with caplog.at_level(logging.WARNING, "ostraka.tls"):
        run(loop, connect())
    reasons = [record.fields["why"] for record in caplog.records]  # type: ignore[attr-defined]
    assert reasons[0] == "the peer presented no certificate"
    assert "unable to get local issuer certificate" in reasons[1] or "self-signed" in reasons[1]
    assert reasons[2] == "the peer's certificate was rejected: certificate has expired"
    assert len(reasons) == 4


@LOOPS
def test_new_files_hold_for_the_next_connection(loop: Callable[[], asyncio.AbstractEventLoop], tmp_path: Path) -> None:
    certs = made(tmp_path, "n1", "n2")

    async def connect() -> None:
        async with listening(of(certs, "n1")) as address:
            shown = []
            for _ in range(2):
                _, writer = await asyncio.open_connection(*address, ssl=of(certs, "n2").to_replicas.get())
                shown.append(writer.get_extra_info("peercert")["serialNumber"])
                writer.close()
                made(certs, "n1")
            assert len(set(shown)) == 2

    run(loop, connect())


@LOOPS
def test_connections_that_never_begin_do_not_add_up(
    loop: Callable[[], asyncio.AbstractEventLoop], tmp_path: Path
) -> None:
    certs = made(tmp_path, "n1", "n2")

    async def connect() -> None:
        async with listening(of(certs, "n1")) as address:
            silent = [await asyncio.open_connection(*address) for _ in range(HANDSHAKES_MAX + 1)]
            ended = [asyncio.ensure_future(reader.read(1)) for reader, _ in silent]
            done, waiting = await asyncio.wait(ended, return_when=asyncio.FIRST_COMPLETED)
            assert len(done) == 1, "one more than may be in their handshake"
            for each in waiting:
                each.cancel()
            for _, writer in silent:
                writer.close()

    run(loop, connect())


@LOOPS
@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::"])
def test_a_wildcard_address_accepts_ipv4_and_ipv6(
    loop: Callable[[], asyncio.AbstractEventLoop], wildcard: str, secure: bool, tmp_path: Path
) -> None:
    certificates = of(made(tmp_path, "n1"), "n1")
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
