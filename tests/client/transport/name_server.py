"""A name service for tests, which replaces the system's resolver."""

import socket
from typing import Any

import pytest

NAME = "db.test"


class NameServer:
    """Resolves `NAME` to the IP addresses in `addresses`, and counts the lookups."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
        self.addresses = list(addresses)
        self.lookups = 0
        self._system = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._look_up)

    def _look_up(self, host: str, port: int, *arguments: Any, **options: Any) -> list[Any]:
        if host != NAME or options.get("flags", 0) & socket.AI_NUMERICHOST:
            return self._system(host, port, *arguments, **options)
        self.lookups += 1
        if not self.addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [found for each in self.addresses for found in self._system(each, port, *arguments, **options)]
