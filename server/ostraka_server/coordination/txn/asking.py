"""The former interface to the shard client. Use `ShardClient.request` instead."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.calls.call import Call
from ostraka_server.gateway.shard_client import ShardClient


class Asking:
    """Builds commands and sends them through the shard client."""

    def __init__(self, begin: Callable[[Call], None], shards: ShardClient) -> None:
        self.begin = begin
        self._shards = shards

    async def ask(self, kind: str, request: Any, deadline: float, of: Command | None = None) -> Reply:
        """Send a request and return its reply. `of` is the client's write that this request carries out."""
        command = Command(**{kind: request})
        if of is not None:
            command.client, command.sequence, command.answered_below = of.client, of.sequence, of.answered_below
        return await self._shards.request(command, deadline)
