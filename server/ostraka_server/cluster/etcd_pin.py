"""Enables etcd's API, and keeps its shard pinned. "The shard of etcd's API" in DESIGN.md has the invariants."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from ostraka._shared.etcd_prefix import PREFIX_KEY, is_inside
from ostraka.clock import Clock
from ostraka.transport import ENABLE_ETCD, ETCD_STATUS, Transport, TransportError
from ostraka.v1 import cluster_pb2 as pb
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, PinRequest, Reply
from ostraka.v1.kv_pb2 import Compare, GetRequest
from ostraka_server.calls import errors
from ostraka_server.calls.call import NODE
from ostraka_server.calls.conditions import is_overloaded, is_transient
from ostraka_server.cluster import system_group
from ostraka_server.cluster.admin import Admin
from ostraka_server.cluster.etcd_prefix import EtcdPrefix
from ostraka_server.cluster.upgrade import Upgrade
from ostraka_server.commands.bounds import after_prefix
from ostraka_server.config import Config
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.routing import SYSTEM_GROUP
from ostraka_server.gateway.unary import execute
from ostraka_server.hosting.replicas import Replicas
from ostraka_server.levels import Level
from ostraka_server.logging_setup import fields
from ostraka_server.membership.roster import Roster

TIMEOUT_FRACTION: Final = 0.9
"""The fraction of the caller's timeout after which the leader responds."""

RETRY_S: Final = 0.02
"""The pause before a step is repeated, or before a node is asked again whether it has the prefix."""

CONFIRM_S_MAX: Final = 3.0
"""The longest wait for a connected node that does not have the prefix yet."""

CHECK_INTERVAL_S: Final = 2.0
"""How often a node compares the pins of the shards that it leads with the stored prefix."""

log = logging.getLogger("ostraka.node")


class EtcdPin:
    """Each public method returns the response to its RPC, or a `Reply` that holds the error."""

    def __init__(
        self,
        config: Config,
        prefix: EtcdPrefix,
        replicas: Replicas,
        gateway: Gateway,
        admin: Admin,
        upgrade: Upgrade,
        *,
        roster: Roster,
        is_reachable: Callable[[str], bool],
        clients: Transport,
        clock: Clock,
    ) -> None:
        """Create the component. `clients` carries RPCs to the other nodes."""
        self._config, self._prefix, self._replicas, self._gateway = config, prefix, replicas, gateway
        self._admin, self._upgrade, self._roster, self._is_reachable = admin, upgrade, roster, is_reachable
        self._clients, self._clock = clients, clock
        self._system, self._table = replicas.hosted[SYSTEM_GROUP], replicas.local.table
        self._enabling = asyncio.Lock()  # Otherwise a request for another prefix would split and pin before it fails.

    def status(self) -> pb.EtcdStatusResponse:
        """Describe the prefix and its shard as this node knows them."""
        if (prefix := self._prefix.get()) is None:
            return pb.EtcdStatusResponse()
        shard = self._table.layout.shard_of(prefix or b"\0")
        leader = self._table.leader_of(shard.group) or ""
        return pb.EtcdStatusResponse(enabled=True, prefix=prefix, shard=shard.shard, leader_node=leader)

    async def enable(self, request: pb.EnableEtcdRequest, timeout_s: float) -> pb.EtcdStatusResponse | Reply:
        """Split at both ends of the prefix, pin its shard, store it, and wait until the connected nodes have it."""
        prefix, system = request.prefix, self._system.group
        if len(prefix) >= (most := self._config.limits.key_bytes_max):
            why = f"the prefix has {len(prefix)} bytes, but limits.key_bytes_max is {most}: use a shorter prefix"
            return errors.too_large(why)
        if not self._upgrade.is_complete(Level.ETCD):
            return self._admin.too_low("etcd's API", Level.ETCD)
        if not system.leads:
            return await self._admin.forward(ENABLE_ETCD, SYSTEM_GROUP, request, timeout_s)
        deadline = self._clock.now() + TIMEOUT_FRACTION * timeout_s
        async with self._enabling:
            result = await self._enable(prefix, deadline)
        if isinstance(result, Reply):
            return result
        until = min(deadline, self._clock.now() + CONFIRM_S_MAX)
        others = [node for node in self._roster.client_addresses if node != self._config.node]
        await asyncio.gather(*(self._await_node(node, until) for node in others))
        return pb.EtcdStatusResponse(
            enabled=True, prefix=prefix, shard=result, leader_node=self._table.leader_of(result) or ""
        )

    async def run(self) -> None:
        """Restore a pin that a recovery has lost, and remove that of an abandoned request, until cancelled."""
        while True:
            await self._clock.sleep(CHECK_INTERVAL_S)
            self._prefix.refresh()
            if (prefix := self._prefix.get()) is None:
                continue
            for group in list(self._replicas.groups.values()):
                if group.id == SYSTEM_GROUP or group.lost or not group.leads:
                    continue
                key_range = group.machine.key_range
                if key_range.is_pinned != key_range.is_exactly(prefix, after_prefix(prefix) or b""):
                    pin = PinRequest(key=key_range.start or b"\0", end=key_range.end, release=key_range.is_pinned)
                    await self._submit(Command(pin=pin), CHECK_INTERVAL_S)

    async def _enable(self, prefix: bytes, deadline: float) -> int | Reply:
        """Execute the steps, each of which may have been done before. Return the number of the pinned shard."""
        stored = await system_group.execute(self._system.group, Command(get=GetRequest(key=PREFIX_KEY)), deadline)
        if stored.HasField("error"):
            return errors.change_not_recorded(surely_not_done=True)
        if stored.get.HasField("kv") and stored.get.kv.value != prefix:
            return _other_prefix(stored.get.kv.value)
        if inside := [shard.start for shard in self._table.layout.shards if is_inside(shard.start, prefix)]:
            return _divided(prefix, f"a shard starts at {_shown(inside[0])}")
        end = after_prefix(prefix) or b""
        for key in filter(None, (prefix, end)):
            if (split := await self._repeat(partial(self._split, key), deadline)).HasField("error"):
                return split
        command = Command(pin=PinRequest(key=prefix or b"\0", end=end))
        pinned = await self._repeat(partial(self._submit, command), deadline)
        if pinned.error.detail.reason == Reason.INVALID:
            return _divided(prefix, "its shard has just been split")
        if pinned.HasField("error"):
            return pinned
        if not stored.get.HasField("kv") and (error := await self._store(prefix, deadline)) is not None:
            return error
        return pinned.pin.header.shard

    async def _store(self, prefix: bytes, deadline: float) -> Reply | None:
        """Store the prefix unless one is stored. Return an error unless this prefix is then the stored one."""
        command, system = Command(), self._system.group
        command.txn.compares.add(key=PREFIX_KEY, operator=Compare.EQUAL, version=0)
        command.txn.then.add(put={"key": PREFIX_KEY, "value": prefix})
        command.txn.otherwise.add(get={"key": PREFIX_KEY})
        reply = await system_group.execute(system, command, deadline)
        if reply.HasField("error"):
            return errors.change_not_recorded(surely_not_done=False)
        if not reply.txn.succeeded and (stored := reply.txn.responses[0].get.kv.value) != prefix:
            return _other_prefix(stored)
        system.replica.announce_decided(self._clock.now())  # The followers need not wait for a heartbeat.
        self._system.wake()
        self._prefix.refresh()
        log.info("enabled etcd's API", extra=fields(prefix=_shown(prefix)))
        return None

    async def _repeat(self, step: Callable[[float], Awaitable[Reply]], deadline: float) -> Reply:
        """Repeat an idempotent step, which takes a timeout, until it has a final result or the deadline has passed."""
        while (timeout_s := deadline - self._clock.now()) > 0:
            result = await step(timeout_s)
            if not (result.HasField("error") and (is_transient(result) or is_overloaded(result))):
                return result
            await self._clock.sleep(RETRY_S)
        return errors.deadline(surely_not_done=False)

    async def _split(self, key: bytes, timeout_s: float) -> Reply:
        result = await self._admin.split(pb.SplitRequest(key=key), timeout_s)
        return result if isinstance(result, Reply) else Reply()

    async def _submit(self, command: Command, timeout_s: float) -> Reply:
        return await execute(self._gateway, command, timeout_s, NODE)

    async def _await_node(self, node: str, deadline: float) -> None:
        """Wait until a node has the prefix, or is not connected."""
        while self._is_reachable(node) and (timeout_s := deadline - self._clock.now()) > 0:
            with suppress(TransportError):
                address = self._roster.client_addresses.get(node)
                if (
                    not address
                    or (await ETCD_STATUS.call(self._clients, address, pb.EtcdStatusRequest(), timeout_s)).enabled
                ):
                    return
            await self._clock.sleep(RETRY_S)


def _shown(key: bytes) -> str:
    return repr(key).removeprefix("b")


def _other_prefix(stored: bytes) -> Reply:
    return errors.change_rejected(
        f"etcd's API is already enabled on the prefix {_shown(stored)}, which cannot be changed: use that prefix"
    )


def _divided(prefix: bytes, cause: str) -> Reply:
    what = f"the prefix {_shown(prefix)}" if prefix else "the empty prefix, which covers all keys,"
    return errors.change_rejected(
        f"{what} must be in one shard, but {cause}, and shards cannot be merged: choose a prefix that no shard "
        "boundary divides"
    )
