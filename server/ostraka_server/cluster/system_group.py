"""Executes the control plane's commands in the system group, whose keys are not routed like those of clients."""

from __future__ import annotations

from collections.abc import Callable

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.calls.call import Call, await_reply
from ostraka_server.shard.group import Group


async def execute(system: Group, command: Command, deadline: float) -> Reply:
    """Execute a command at this node's replica of the system group. A write fails unless that replica leads."""

    def start(on_reply: Callable[[Reply], None]) -> Call:
        # The call is marked as forwarded so that it never leaves this node. Another node would route it to a shard.
        call = Call(command.SerializeToString(), command, deadline, on_reply, forwarded=True)
        system.submit(call)
        return call

    return await await_reply(start)
