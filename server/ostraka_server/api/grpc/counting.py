"""Counts RPCs, with the status that each ended with, refuses malformed requests, and tells how busy the node is.

What each method counts here, `node/metric_definitions.py` shows.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

import grpc

from ostraka.clock import Clock, next_turn
from ostraka_server.api.grpc.errors import refuse
from ostraka_server.api.grpc.handlers import Context, Handler, kind_of, replaced, seconds_left
from ostraka_server.api.grpc.orca import Load, Trailers
from ostraka_server.api.grpc.parsing import Malformed, lenient
from ostraka_server.metrics.histogram import seconds


class Rpcs:
    """A method's RPCs."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        """unary, client_stream, server_stream or bidi_stream."""
        self.started = 0
        self.handled: Counter[int] = Counter()
        """Ended ones by status code."""
        self.seconds = seconds()
        """From the handler's start to its end."""


class RpcCounter:
    """Counts the RPCs of methods that exist: what a client asks for beside them leaves no trace."""

    def __init__(self, clock: Clock, load: Load) -> None:
        """`load` goes into the trailers of unary calls."""
        self._clock = clock
        self._trailers = Trailers(load)
        self._methods: dict[str, Rpcs] = {}

    @property
    def methods(self) -> Mapping[str, Rpcs]:
        """By `/package.Service/Method`, as soon as one was called."""
        return self._methods

    def unary_rpcs(self) -> Counter[int]:
        """Return the number of completed unary RPCs of all methods, by status code."""
        return sum((rpcs.handled for rpcs in self._methods.values() if rpcs.kind == "unary"), Counter())

    def wrap(self, method: str, handler: Handler) -> Handler:
        """A `Wrapper`."""
        rpcs = self._methods[method] = Rpcs(kind_of(handler))

        def around(inner: Callable[..., Any]) -> Callable[..., Any]:
            async def answer(request: Any, context: Context) -> Any:
                with _Counted(rpcs, context, self._clock):
                    if isinstance(request, Malformed):
                        await refuse(context, request.error())
                    response = await inner(request, context)
                    if handler.request_streaming:
                        await next_turn()  # where the client gave up, the handler read its end, and hears only now why
                    elif not handler.response_streaming:
                        self._trailers.add_to(context)
                    return response

            async def stream(request: Any, context: Context) -> AsyncIterator[Any]:
                with _Counted(rpcs, context, self._clock):
                    if isinstance(request, Malformed):
                        await refuse(context, request.error())
                    async for response in inner(request, context):
                        yield response

            return stream if inspect.isasyncgenfunction(inner) else answer

        return replaced(handler, around, lenient)


class _Counted:
    """Around one RPC. A class, since `contextmanager` costs several times as much."""

    __slots__ = ("_began", "_clock", "_context", "_rpcs")

    def __init__(self, rpcs: Rpcs, context: Context, clock: Clock) -> None:
        self._rpcs, self._context, self._clock = rpcs, context, clock

    def __enter__(self) -> None:
        self._rpcs.started += 1
        self._began = self._clock.now()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None or isinstance(error, grpc.aio.AbortError):
            code = _code(self._context)
        elif isinstance(error, asyncio.CancelledError | GeneratorExit):
            code = _code_of_cancelled(self._context)
        else:
            code = grpc.StatusCode.UNKNOWN.value[0]  # what grpc makes of an exception
        self._rpcs.handled[code] += 1
        self._rpcs.seconds.observe(self._clock.now() - self._began)


_CANCELLED: int = grpc.StatusCode.CANCELLED.value[0]
_DEADLINE_EXCEEDED: int = grpc.StatusCode.DEADLINE_EXCEEDED.value[0]

_DEADLINE_SLACK_S = 0.1
"""A client whose deadline passes cancels the call a network latency before the deadline passes here."""


def _code(context: Context) -> int:
    """The status that the handler set."""
    code: grpc.StatusCode | None = context.code()
    return 0 if code is None else int(code.value[0])


def _code_of_cancelled(context: Context) -> int:
    remaining = seconds_left(context)
    return _DEADLINE_EXCEEDED if remaining is not None and remaining < _DEADLINE_SLACK_S else _CANCELLED
