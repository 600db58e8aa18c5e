"""Reads the requests of one call from the body of an HTTP request."""

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from math import inf
from typing import Final

from google.protobuf.message import Message

from ostraka._util.clock import Clock, next_turn, time_limit
from ostraka.errors import Status
from ostraka_server.api.etcd.errors import EtcdError, Known, from_reply
from ostraka_server.api.etcd.http.decoding import InvalidJson, Splitter, TooLarge, decode
from ostraka_server.api.http.server import Exchange, HttpError
from ostraka_server.replica.calls.call import current_caller

BODY_TIMEOUT_MS: Final = 30_000
"""The time within which a request must arrive completely. A stream may be idle for any time after its first request."""


class Requests:
    """The messages in a request body. Reading raises EtcdError for invalid JSON, and HttpError for invalid HTTP."""

    def __init__(self, exchange: Exchange, kind: type[Message], bytes_max: int, clock: Clock) -> None:
        self._exchange = exchange
        self._kind = kind
        self._bytes_max = bytes_max
        self._clock = clock
        self._splitter = Splitter(bytes_max)
        self._deadline = clock.now() + BODY_TIMEOUT_MS / 1000
        """When the current message must be complete. It is infinite between the messages of a stream."""
        self._received_bytes = 0
        """The size of the body since the end of the previous message."""

    async def only(self) -> Message:
        """Return the only request of a call. As in etcd, an empty body is an empty request, and any excess is ignored.

        The whole body is read first, so a request that was cut off is never executed.
        """
        with self._translating_errors():
            if any(int(length) > self._bytes_max for length in self._exchange.header("content-length")):
                raise TooLarge
            document = await self._next_document()
            while await self._read():
                if self._received_bytes > self._bytes_max:
                    raise TooLarge
            return self._kind() if document is None else decode(document, self._kind)

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        await next_turn()  # One piece of the body may hold thousands of messages.
        with self._translating_errors():
            document = await self._next_document()
            if document is None:
                raise StopAsyncIteration
            request = decode(document, self._kind)
        self._deadline = inf
        self._received_bytes = 0
        return request

    async def _next_document(self) -> bytes | None:
        """Read until a document is complete, and return it. Return None at the end of the body."""
        while (document := self._splitter.next_document()) is None:
            if self._splitter.is_incomplete and self._deadline == inf:  # The next message of a stream has begun.
                self._deadline = self._clock.now() + BODY_TIMEOUT_MS / 1000
            data = await self._read()
            if data:
                self._splitter.feed(data)
            elif self._splitter.is_incomplete:
                raise InvalidJson("the body ends in the middle of a JSON object")
            else:
                break
        return document

    async def _read(self) -> bytes:
        if self._deadline == inf:
            data = await self._exchange.read()
        else:
            try:
                async with time_limit(self._clock, self._deadline - self._clock.now()):
                    data = await self._exchange.read()
            except TimeoutError:
                problem = f"the request did not arrive within BODY_TIMEOUT_MS ({BODY_TIMEOUT_MS})"
                raise HttpError(HTTPStatus.REQUEST_TIMEOUT, problem) from None
        self._received_bytes += len(data)
        return data

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Raise etcd's error for an invalid request, which counts toward the caller's rate limits too."""
        try:
            yield
        except InvalidJson as error:
            rejection = current_caller().admit_invalid(self._received_bytes)
            if rejection is not None:
                raise from_reply(rejection) from None
            if isinstance(error, TooLarge):
                raise Known.REQUEST_TOO_LARGE.error() from None
            raise EtcdError(Status.INVALID_ARGUMENT, str(error)) from None
