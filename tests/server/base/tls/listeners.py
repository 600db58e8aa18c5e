"""A node's TLS settings and certificates, and a protocol for its listeners."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import uvloop

from ostraka_server.base.config import Tls
from ostraka_server.base.tls.certificates import Certificates

LOOPS = pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])


def settings(certs: Path, node: str = "n1", **others: Path) -> Tls:
    return Tls(ca=certs / "ca.crt", cert=certs / f"{node}.crt", key=certs / f"{node}.key", **others)


class Echo(asyncio.Protocol):
    """A protocol that only echoes the data that it receives."""

    def __init__(self) -> None:
        self.transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


def certificates_of(certs: Path, node: str) -> Certificates:
    return Certificates(Tls(ca=certs / "ca.crt", cert=certs / f"{node}.crt", key=certs / f"{node}.key"))
