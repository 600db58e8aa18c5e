"""How many RPCs run at a time. gRPC's own bound, `maximum_concurrent_rpcs`, forgets one with each that it refuses."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable
from typing import Any

from ostraka_server.api.grpc.errors import refuse
from ostraka_server.api.grpc.handlers import Context, Handler, replaced
from ostraka_server.calls import errors


class RpcLimit:
    """Refuses what goes beyond `rpcs_max`."""

    def __init__(self, rpcs_max: int) -> None:
        self._rpcs_max = rpcs_max
        self._running = 0

    def wrap(self, method: str, handler: Handler) -> Handler:
        """A `Wrapper`."""
        return replaced(handler, self._limited)

    def _limited(self, inner: Callable[..., Any]) -> Callable[..., Any]:
        async def answer(request: Any, context: Context) -> Any:
            await self._begin(context)
            try:
                return await inner(request, context)
            finally:
                self._running -= 1

        async def stream(request: Any, context: Context) -> AsyncIterator[Any]:
            await self._begin(context)
            try:
                async for response in inner(request, context):
                    yield response
            finally:
                self._running -= 1

        return stream if inspect.isasyncgenfunction(inner) else answer

    async def _begin(self, context: Context) -> None:
        if self._running >= self._rpcs_max:
            await refuse(context, errors.overloaded(f"this node's rpcs_max ({self._rpcs_max})").error)
        self._running += 1
