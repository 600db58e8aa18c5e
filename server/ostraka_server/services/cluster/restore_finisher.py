"""Completes a restore whose client stopped while it was opening the shards.

Shards cannot be opened atomically, so opening the first one is the commit point of a restore. The leader of every other
closed shard looks for that decision, and applies it to its own shard.
"""

import logging
from collections.abc import Mapping
from typing import Final

from ostraka._protocol.key_ranges import SMALLEST_KEY
from ostraka._util.clock import Clock
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.restore_pb2 import RestoreFinishRequest, RestoreResponse, RestoreStateRequest
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.calls.call import NODE
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.routing.gateway.unary import execute

CHECK_INTERVAL_S: Final = 1.0
"""How often the leader of a closed shard reads the state of the first shard."""

TIMEOUT_S: Final = 5.0
"""The timeout of each command. A command that fails is repeated at the next check."""

log = logging.getLogger("ostraka.node")


class RestoreFinisher:
    """Opens the closed shards that this node leads, once their restore has opened the first shard."""

    def __init__(self, groups: Mapping[int, Group], gateway: Gateway, clock: Clock) -> None:
        """Create the component. `groups` is a live mapping of this node's replicas."""
        self._groups = groups
        self._gateway = gateway
        self._clock = clock

    async def run(self) -> None:
        """Check periodically until cancelled. No request is sent unless this node leads a closed shard."""
        while True:
            await self._clock.sleep(CHECK_INTERVAL_S)
            if any(map(_leads_closed_shard, self._groups.values())):
                reply = await self._submit(Command(restore_state=RestoreStateRequest(key=SMALLEST_KEY)))
                if reply.HasField("restore") and not reply.restore.closed:
                    await self._open_like(reply.restore)

    async def _open_like(self, first: RestoreResponse) -> None:
        """Open the led shards of the same restore, with the revision and token floor that the first shard has used."""
        for group in list(self._groups.values()):
            if _leads_closed_shard(group) and group.machine.restore.run == first.run:
                finish = RestoreFinishRequest(
                    key=group.machine.key_range.start or SMALLEST_KEY,
                    run=first.run,
                    revision=first.finish_revision,
                    token_floor=first.finish_token_floor,
                )
                reply = await self._submit(Command(restore_finish=finish))
                if reply.HasField("restore"):
                    log.info("opened a restored shard", extra=fields(shard=group.shard, backup=first.backup))

    async def _submit(self, command: Command) -> Reply:
        return await execute(self._gateway, command, TIMEOUT_S, NODE)


def _leads_closed_shard(group: Group) -> bool:
    return group.leads and group.has_state and group.machine.restore.is_closed
