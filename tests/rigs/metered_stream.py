"""Gives a stream without a socket a backlog of unsent responses, as the gRPC server does (`calls/unsent.py`).

A response counts as unsent until the context's `write` has returned.
"""

import asyncio
import inspect
from collections.abc import Callable
from contextlib import aclosing
from math import inf
from typing import Any, Final

from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.api.grpc.context import Context, Metered, size_of, status_code, trailers_of
from ostraka_server.replica.calls.unsent import ResponseBacklog, UnsentResponses

READ_BYTES_PER_S_MIN: Final = 128 << 10
"""The progress within a message is invisible, so a client is assumed to read it at this rate."""


async def serve_metered(
    unsent: UnsentResponses, method: str, handler: Callable[[Any, Any], Any], request: Any, context: Context
) -> None:
    """Run the handler of a stream, which may be an async generator, with a `Metered` context."""
    stream = _MeteredStream(unsent, method, context)
    try:
        result = handler(request, stream)
        if inspect.isasyncgen(result):
            async with aclosing(result):
                async for response in result:
                    await stream.write(response)
        else:
            await result
    except asyncio.CancelledError:
        # With an error, the cancellation comes from `_MeteredStream._end`, and that error is sent below.
        if stream.error is None:
            raise
    finally:
        stream.close()

    error = stream.error
    if error is not None:
        await context.abort(status_code(error.code), error.message, trailers_of(error))


class _MeteredStream(Metered):
    """A context whose writes are counted in a backlog. Its other methods are those of the wrapped context."""

    def __init__(self, unsent: UnsentResponses, method: str, context: Context) -> None:
        self.error: Error | None = None
        """The error with which the stream was ended because it had stalled."""
        self._context = context
        self._task = asyncio.current_task()
        self._read_by = -inf  # The response that is being sent counts as making progress until then.
        self._backlog = ResponseBacklog(
            unsent, context.peer(), method, end=self._end, progressed_at=lambda: self._read_by
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def backlog(self) -> ResponseBacklog:
        return self._backlog

    def report_delivery(self, callback: Callable[[bool], None]) -> None:
        callback(self.error is None)

    def code(self) -> Status | None:
        return self._context.code() if self.error is None else status_code(self.error.code)

    async def write(self, message: Any) -> None:
        size = size_of(message)
        self._read_by = self._backlog.unsent.clock.now() + size / READ_BYTES_PER_S_MIN
        self._backlog.begin(size)
        try:
            await self._context.write(message)
        finally:
            self._backlog.finish()

    def close(self) -> None:
        self._task = None
        self._backlog.close()

    def _end(self, error: Error) -> None:
        if self._task is not None:
            self.error = error
            self._task.cancel()
