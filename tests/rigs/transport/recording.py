"""A transport for the RPCs that one node sends to another."""

from ostraka._transport import Stream, TransportError
from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Error


class Wire:
    """An `ostraka._transport.Transport` that records unary calls, responds with `response`, and rejects streams."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, str, bytes]] = []
        """The address, method and request of each call."""
        self.response: bytes | Error = b""
        self.shards = b""
        """The response to Shards, which is not recorded."""

    async def open(self, address: str) -> Stream:
        raise TransportError(Error(code=Status.UNAVAILABLE, message="no streams here"))

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        if method.endswith("/Shards"):
            return self.shards
        self.calls.append((address, method, request))
        if isinstance(self.response, Error):
            raise TransportError(self.response)
        return self.response

    async def close(self) -> None:
        pass
