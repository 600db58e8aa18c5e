"""Sends a client's access token with every stream and unary call, and follows the file that contains it.

1. A token file is read again whenever a stream is opened or a unary call is made, and when the pool of connections
   checks for outdated streams. If the file has become unusable, the previous token stays in use.
2. A request that is rejected because its token has since been replaced fails with an error that can be retried.
3. Tokens are kept as `Secret`, so that a debugger or an error report that prints local variables does not show them.
"""

import logging
import os
from pathlib import Path
from typing import Final, Protocol, cast

from ostraka._protocol import tokens
from ostraka._protocol.tokens import Secret
from ostraka._transport import Reconnectable, Stream, Transport, TransportError
from ostraka._transport.loan import Lendable, Loan
from ostraka._util import presence
from ostraka.errors import Status, to_wire
from ostraka.v1.common_pb2 import OVERLOADED
from ostraka.v1.exchange_pb2 import Error

_logger: Final = logging.getLogger("ostraka")


class TokenSource:
    """A fixed token, or the one in a file. A source without a token sends no credentials."""

    def __init__(self, token: Secret | None, file: Path | None = None) -> None:
        self._token = token
        self.file: Final = file
        """The file that is followed, if there is one."""
        self.can_change = file is not None
        """Whether `current` may return another token later."""
        self._problem = ""
        """The file's current error, which has been logged and is not logged again."""

    def current(self) -> Secret | None:
        """Return the token to send now, if there is one. This never fails."""
        if self.file is not None:
            try:
                self._token = tokens.read(self.file)
                self._problem = ""
            except ValueError as error:
                if str(error) != self._problem:
                    self._problem = str(error)
                    _logger.warning("%s; continuing to use the previous token", error)
        return self._token


def token_source(token: str | None, file: str | os.PathLike[str] | None) -> TokenSource | None:
    """Return the source that a client's arguments describe, or None. Raises ValueError or TypeError."""
    if token is not None and file is not None:
        raise ValueError("pass either token= or token_file=, not both")
    if token is not None:
        if not isinstance(token, str):
            raise TypeError(f"token must be a str, not {type(token).__name__}; pass a path as token_file=")
        return TokenSource(tokens.parse(token, "the token"))
    if file is None:
        return None
    path = Path(file)
    first = tokens.read(path)
    return TokenSource(first, path.absolute() if presence.is_file(path) else None)  # A pipe can be read only once.


class TokenTransport(Protocol):
    """A `Transport` that can send a token as the metadata `authorization: Bearer TOKEN`."""

    async def open(self, address: str, *, token: str | None = None) -> Stream:
        """Open a stream whose requests are all made with the token."""

    async def unary(
        self, address: str, method: str, request: bytes, timeout: float, *, token: str | None = None
    ) -> bytes:
        """Make a unary call with the token."""

    async def close(self) -> None:
        """Close every connection."""


class WithToken:
    """A `Transport` that sends the current token of a source. All calls pass through it, so none can omit the token."""

    def __init__(self, transport: TokenTransport, source: TokenSource) -> None:
        self._transport = transport
        self._source = source

    async def open(self, address: str) -> Stream:
        token = self._source.current()
        stream = await self._transport.open(address, token=token)
        return TokenStream(stream, token, self._source) if self._source.can_change else stream

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        token = self._source.current()
        try:
            return await self._transport.unary(address, method, request, timeout, token=token)
        except TransportError as failed:
            if failed.error.code == Status.UNAUTHENTICATED and self._source.current() != token:
                raise TransportError(as_replaced(failed.error)) from None
            raise

    def reconnect(self, address: str) -> None:
        if isinstance(self._transport, Reconnectable):
            self._transport.reconnect(address)

    def partial_bytes(self, address: str) -> int:
        return self._transport.partial_bytes(address) if isinstance(self._transport, Reconnectable) else 0

    async def close(self) -> None:
        await self._transport.close()


def with_token(transport: Transport, token: str | None, file: str | os.PathLike[str] | None) -> Transport:
    """Return a transport that sends the token of a client's arguments, if there is one. It must support tokens."""
    source = token_source(token, file)
    return transport if source is None else WithToken(cast(TokenTransport, transport), source)


def without_token(transport: Transport) -> tuple[TokenTransport, TokenSource | None]:
    """Undo `with_token`: return the underlying transport, and the source of the token if there is one."""
    if isinstance(transport, WithToken):
        return transport._transport, transport._source
    return cast(TokenTransport, transport), None


class TokenStream:
    """A `Stream` whose token can be replaced, as that in a file can."""

    def __init__(self, stream: Stream, token: Secret | None, source: TokenSource) -> None:
        self.send = stream.send
        self.receive = stream.receive
        self.close = stream.close
        self._stream = stream
        self._token = token
        self._source = source

    def lend(self) -> Loan | None:
        """Lend the stream to threads, if it supports that and is idle."""
        return self._stream.lend() if isinstance(self._stream, Lendable) else None

    def is_outdated(self) -> bool:
        """Return whether the source now has another token. This reads its file."""
        return self._source.current() != self._token


def as_replaced(rejection: Error) -> Error:
    """Convert the rejection of a token that has since been replaced into an error that is retried immediately."""
    why = "the request was sent with a token that has since been replaced"
    is_certain = rejection.detail.surely_not_done
    # With the reason OVERLOADED, the client retries without concluding that the node or its connection has failed.
    return to_wire(Status.UNAVAILABLE, why, reason=OVERLOADED, surely_not_done=is_certain, retry_after_ms=1)
