"""Unary calls: each becomes a Command for the gateway, and its reply the response or an error."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.api.grpc.errors import refuse
from ostraka_server.api.grpc.handlers import seconds_left
from ostraka_server.gateway.gateway import Gateway


class UnaryCalls:
    """What the services of such calls share."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    async def call(self, command: Command, context: grpc.aio.ServicerContext[Any, Any], *, share: float = 1.0) -> Reply:
        """The reply; an error in it ends the call instead. `share`: of what is left of the caller's time."""
        answered: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()

        def answer(reply: Reply) -> None:
            if not answered.done():  # else the caller has gone
                answered.set_result(reply)

        call = self._gateway.submit(command.SerializeToString(), timeout_ms(context, share), answer)
        try:
            reply = await answered
        except asyncio.CancelledError:
            if call is not None:
                self._gateway.withdraw(call)
            raise
        if reply.HasField("error"):
            await refuse(context, reply.error)
        return reply


def timeout_ms(context: grpc.aio.ServicerContext[Any, Any], share: float = 1.0) -> int:
    """What is left of the caller's deadline; 0 where it gave none."""
    remaining = seconds_left(context)
    return 0 if remaining is None else max(1, int(remaining * share * 1000))
