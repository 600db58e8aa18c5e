"""Stores the prefix of etcd's API and the alarms of operators in the system group, and keeps the prefix's shard pinned.

"The shard of etcd's API" in DESIGN.md has the invariants. Each node keeps the prefix in memory once its own replica has
it, so no request waits for the system group.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Final

from ostraka._protocol.etcd_prefix import PREFIX_KEY, is_inside
from ostraka._transport import ETCD_STATUS, SPLIT, Method, Transport, TransportError
from ostraka._util.clock import Clock
from ostraka._util.waiting import Backoff, Retry, until
from ostraka.v1 import cluster_pb2 as pb
from ostraka.v1.common_pb2 import KeyValue, Reason
from ostraka.v1.exchange_pb2 import Command, PinRequest, Reply
from ostraka.v1.kv_pb2 import DeleteRequest, PutRequest
from ostraka_server.base.config import Config
from ostraka_server.base.logging_setup import fields
from ostraka_server.base.values import Row
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import NODE
from ostraka_server.replica.calls.conditions import is_preparing_split, is_temporary
from ostraka_server.replica.calls.errors import RequestFailed, as_reply
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP, Layout
from ostraka_server.routing.gateway.system_store import SystemStore
from ostraka_server.routing.gateway.unary import execute
from ostraka_server.rules.commands.bounds import after_prefix
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.hosting.replicas import Replicas
from ostraka_server.wire.membership_pb2 import SetAlarmRequest, SetAlarmResponse

SET_ALARM: Final = Method("/ostraka_server.wire.Alarms/Set", SetAlarmResponse)
"""This RPC is served only on the replica connections, and by every node, because any node may lead the system group."""

TIMEOUT_FRACTION: Final = 0.9
"""The fraction of the caller's timeout after which the leader responds."""

RETRY_S: Final = 0.02
"""The pause before a step is repeated, or before a node is asked again whether it has the prefix."""

CONFIRM_S_MAX: Final = 3.0
"""The longest wait for a connected node that does not have the prefix yet."""

CHECK_INTERVAL_S: Final = 2.0
"""How often a node compares the pins of the shards that it leads with the stored prefix."""

log = logging.getLogger("ostraka.node")


class EtcdPrefix:
    """The stored prefix, as far as this node knows it. `system` returns None unless the system group is open."""

    def __init__(self, system: Callable[[], Group | None]) -> None:
        self._system = system
        self._prefix: bytes | None = None

    def get(self) -> bytes | None:
        """Return the prefix, or None if the local replica lacks it. Once it is known, this reads nothing."""
        if self._prefix is None:
            self.refresh()
        return self._prefix

    def is_current(self, layout: Layout, board: NoticeBoard) -> bool:
        """Return whether this node knows the prefix and its shard, or has evidence that the API is not enabled.

        The evidence is a replica that has applied all that a serving leader has recently reported as decided.
        """
        prefix = self.get()
        if prefix is not None:
            return layout.shard_of(_first_key(prefix)).start == prefix

        system = self._system()
        if system is None or not system.has_state:
            return False
        notices = (board.of_replica(node, SYSTEM_GROUP) for node, _ in board.current())
        decided = [notice.decided_through for notice in notices if notice is not None and notice.serving]
        if system.replica.serving:
            decided.append(system.replica.decided_through)
        return bool(decided) and system.machine.applied_slot >= max(decided)

    def refresh(self) -> None:
        """Read the replica. The known prefix is kept if the replica lacks it, as it does while it is rebuilt."""
        system = self._system()
        if system is None:
            return
        row = SystemStore(system).get(PREFIX_KEY)
        if row is not None and _exists(row):
            self._prefix = row.value


class EtcdAlarms:
    """The NOSPACE alarms that operators raise. Their keys are not under `settings/`, so a backup omits them."""

    def __init__(self, system: Group, clock: Clock) -> None:
        self._system = system
        self._store = SystemStore(system)
        self._clock = clock

    async def set(self, request: SetAlarmRequest, timeout_s: float) -> SetAlarmResponse:
        """Store or delete an alarm at the leader of the system group. It is idempotent. Raises RequestFailed."""
        key = _alarm_key(request.member)
        command = Command(put=PutRequest(key=key)) if request.active else Command(delete=DeleteRequest(key=key))
        try:
            await self._store.execute(command, self._clock.now() + TIMEOUT_FRACTION * timeout_s)
        except RequestFailed:
            raise RequestFailed(errors.change_not_recorded(surely_not_done=False)) from None
        return SetAlarmResponse(slot=self._system.machine.applied_slot)

    def stored(self, members: Iterable[int]) -> list[int] | None:
        """Return those `members` that have an alarm in this node's replica, or None if the replica cannot be read."""
        rows = {member: self._store.get(_alarm_key(member)) for member in members}
        if None in rows.values():
            return None
        return [member for member, row in rows.items() if row is not None and _exists(row)]


class EtcdPin:
    """Enables etcd's API by pinning the shard of its prefix, keeps that shard pinned, and reports its status.

    A pinned shard cannot be split. `check` and `enable` raise RequestFailed.
    """

    def __init__(
        self,
        config: Config,
        prefix: EtcdPrefix,
        replicas: Replicas,
        gateway: Gateway,
        call: Callable[[str, Any, float], Awaitable[object]],
        *,
        roster: Roster,
        is_reachable: Callable[[str], bool],
        clients: Transport,
        clock: Clock,
    ) -> None:
        """Create the component. `call` executes an administrative RPC. `clients` carries RPCs to the other nodes."""
        self._config = config
        self._prefix = prefix
        self._replicas = replicas
        self._gateway = gateway
        self._call = call
        self._roster = roster
        self._is_reachable = is_reachable
        self._clients = clients
        self._clock = clock
        self._system = replicas.hosted[SYSTEM_GROUP]
        self._table = replicas.local.table
        self._store = SystemStore(self._system.group)
        self._enabling = asyncio.Lock()  # Otherwise a request for another prefix would split and pin before it fails.

    def status(self) -> pb.EtcdStatusResponse:
        """Describe the prefix and its shard as this node knows them."""
        prefix = self._prefix.get()
        if prefix is None:
            return pb.EtcdStatusResponse()
        shard = self._table.layout.shard_of(_first_key(prefix))
        leader = self._table.leader_of(shard.group) or ""
        return pb.EtcdStatusResponse(enabled=True, prefix=prefix, shard=shard.shard, leader_node=leader)

    def check(self, request: pb.EnableEtcdRequest) -> None:
        """Raise RequestFailed if the requested prefix is too long."""
        size = len(request.prefix)
        limit = self._config.limits.key_bytes_max
        if size >= limit:
            why = f"the prefix has {size} bytes, but limits.key_bytes_max is {limit}: use a shorter prefix"
            raise RequestFailed(errors.too_large(why))

    async def enable(self, request: pb.EnableEtcdRequest, timeout_s: float) -> pb.EtcdStatusResponse:
        """Split at both ends of the prefix, pin its shard, store it, and wait until the connected nodes have it."""
        deadline = self._clock.now() + TIMEOUT_FRACTION * timeout_s
        async with self._enabling:
            shard = await self._enable(request.prefix, deadline)

        deadline = min(deadline, self._clock.now() + CONFIRM_S_MAX)
        others = [node for node in self._roster.client_addresses if node != self._config.node]
        await asyncio.gather(*(self._wait_for_prefix_on(node, deadline) for node in others))

        leader = self._table.leader_of(shard) or ""
        return pb.EtcdStatusResponse(enabled=True, prefix=request.prefix, shard=shard, leader_node=leader)

    async def run(self) -> None:
        """Restore a pin that a recovery has lost, and remove that of an abandoned request, until cancelled."""
        while True:
            await self._clock.sleep(CHECK_INTERVAL_S)
            await self._reconcile_pins()

    async def _reconcile_pins(self) -> None:
        """Among the shards that this node leads, pin the one that has exactly the stored prefix, and unpin the rest."""
        self._prefix.refresh()
        prefix = self._prefix.get()
        if prefix is None:
            return

        for group in list(self._replicas.groups.values()):
            if group.id == SYSTEM_GROUP or not group.has_state or not group.leads:
                continue
            key_range = group.machine.key_range
            should_be_pinned = key_range.is_exactly(prefix, _end_of(prefix))
            if key_range.is_pinned != should_be_pinned:
                pin = PinRequest(key=_first_key(key_range.start), end=key_range.end, release=not should_be_pinned)
                await self._submit(Command(pin=pin), CHECK_INTERVAL_S)

    async def _enable(self, prefix: bytes, deadline: float) -> int:
        """Execute the steps, each of which may have been done before. Return the number of the pinned shard."""
        try:
            stored = await self._store.read(PREFIX_KEY, deadline)
        except RequestFailed:
            raise RequestFailed(errors.change_not_recorded(surely_not_done=True)) from None
        if _exists(stored) and stored.value != prefix:
            raise _other_prefix_error(stored.value)
        inside = [shard.start for shard in self._table.layout.shards if is_inside(shard.start, prefix)]
        if inside:
            raise _divided_prefix_error(prefix, f"a shard starts at {_shown(inside[0])}")

        # An empty key is the start or the end of the key space, which needs no split.
        end = _end_of(prefix)
        for key in filter(None, (prefix, end)):
            split = await self._repeat(partial(self._split, key), deadline)
            if split.HasField("error"):
                raise RequestFailed(split)

        # The pin names the exact key range, so it fails if a concurrent split was ordered before it.
        command = Command(pin=PinRequest(key=_first_key(prefix), end=end))
        pinned = await self._repeat(partial(self._submit, command), deadline)
        if pinned.error.detail.reason == Reason.INVALID:
            raise _divided_prefix_error(prefix, "its shard has just been split")
        if pinned.HasField("error"):
            raise RequestFailed(pinned)

        if not _exists(stored):
            await self._store_prefix(prefix, deadline)
        return pinned.pin.header.shard

    async def _store_prefix(self, prefix: bytes, deadline: float) -> None:
        """Store the prefix unless one is stored. Raises RequestFailed unless this prefix is then the stored one."""
        if_missing = {PREFIX_KEY: 0}  # A missing key has the revision 0.
        try:
            is_new = await self._store.compare_and_set(if_missing, {PREFIX_KEY: prefix}, deadline)
            stored = prefix if is_new else (await self._store.read(PREFIX_KEY, deadline)).value
        except RequestFailed:
            raise RequestFailed(errors.change_not_recorded(surely_not_done=False)) from None
        if stored != prefix:
            raise _other_prefix_error(stored)

        self._system.group.replica.announce_decided(self._clock.now())  # The followers need not wait for a heartbeat.
        self._system.wake()
        self._prefix.refresh()
        log.info("enabled etcd's API", extra=fields(prefix=_shown(prefix)))

    async def _repeat(self, step: Callable[[float], Awaitable[Reply]], deadline: float) -> Reply:
        """Repeat an idempotent step, which takes a timeout, until it has a final result or the deadline has passed."""
        retry = Retry(self._clock, Backoff(RETRY_S), deadline)
        result = await retry.repeat(lambda: step(deadline - self._clock.now()), _should_repeat)
        return errors.deadline(surely_not_done=False) if _should_repeat(result) else result

    async def _split(self, key: bytes, timeout_s: float) -> Reply:
        """Split at a key. Like `_submit`, return a reply that has an `error` if the step has failed, for `_repeat`."""
        result = await as_reply(self._call(SPLIT.path, pb.SplitRequest(key=key), timeout_s))
        return result if isinstance(result, Reply) else Reply()

    async def _submit(self, command: Command, timeout_s: float) -> Reply:
        return await execute(self._gateway, command, timeout_s, NODE)

    async def _wait_for_prefix_on(self, node: str, deadline: float) -> None:
        await until(self._clock, partial(self._is_done_waiting_for, node, deadline), deadline, poll_s=RETRY_S)

    async def _is_done_waiting_for(self, node: str, deadline: float) -> bool:
        """Return whether a node has the prefix, or cannot be asked because it is not connected or the time is up."""
        address = self._roster.client_addresses.get(node)
        timeout_s = deadline - self._clock.now()
        if not address or not self._is_reachable(node) or timeout_s <= 0:
            return True
        try:
            return (await ETCD_STATUS.call(self._clients, address, pb.EtcdStatusRequest(), timeout_s)).enabled
        except TransportError:
            return False


def _first_key(start: bytes) -> bytes:
    """Return the lowest key from `start` on. An empty `start` is the start of the key space, but is not a key."""
    return start or b"\0"


def _end_of(prefix: bytes) -> bytes:
    """Return the end of a prefix's key range, which is empty if that is the end of the key space."""
    return after_prefix(prefix) or b""


def _exists(row: Row | KeyValue) -> bool:
    """Return whether a row from `SystemStore` is stored. The store returns an empty row for a missing key."""
    return row.version > 0


def _should_repeat(reply: Reply) -> bool:
    if is_preparing_split(reply):  # The client must see this error, because only it can extend the timeout.
        return False
    return reply.HasField("error") and is_temporary(reply)


def _alarm_key(member: int) -> bytes:
    return b"etcd/alarms/%016x" % member


def _shown(key: bytes) -> str:
    return repr(key).removeprefix("b")


def _other_prefix_error(stored: bytes) -> RequestFailed:
    return RequestFailed(
        errors.change_rejected(
            f"etcd's API is already enabled on the prefix {_shown(stored)}, which cannot be changed: use that prefix"
        )
    )


def _divided_prefix_error(prefix: bytes, cause: str) -> RequestFailed:
    what = f"the prefix {_shown(prefix)}" if prefix else "the empty prefix, which covers all keys,"
    return RequestFailed(
        errors.change_rejected(
            f"{what} must be in one shard, but {cause}, and shards cannot be merged: choose a prefix that no shard "
            "boundary divides"
        )
    )
