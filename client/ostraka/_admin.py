"""The client methods that concern the whole cluster: its nodes, shards, leaders, locks and leases."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ostraka._calls.caller import Caller
from ostraka._calls.scatter import scatter
from ostraka._calls.writer import Writer
from ostraka._codec import SMALLEST_KEY, as_bytes, check_revision
from ostraka._routing.endpoints import checked
from ostraka.balancing import Balancing
from ostraka.clock import Clock
from ostraka.errors import Compacted, DeadlineExceeded, OutcomeUnknown, Unsupported, _RpcNotUpgraded
from ostraka.parsing.numbers import TOKEN_FLOOR_LIMIT
from ostraka.position import Position
from ostraka.transport import FINISH_UPGRADE, MEMBERS, SHARDS, SPLIT, STATUS, TRANSFER_LEADER
from ostraka.v1 import cluster_pb2, lease_pb2, lock_pb2
from ostraka.v1.exchange_pb2 import Command

RETRY_PAUSE_S: Final = 0.1
"""The pause before a shard split is retried, or before the list of shards is requested again."""


class AdminClient:
    """A client that has only the administrative methods. `Client` extends it with the methods for keys and locks."""

    def __init__(self, caller: Caller, writer: Writer, clock: Clock, timeout: float) -> None:
        self._caller = caller
        self._writer = writer
        self._clock = clock
        self._timeout = _checked_timeout(timeout)

    @property
    def balancer(self) -> Balancing:
        """A view of how this client distributes reads over the nodes. `snapshot()` returns statistics for each node."""
        return self._caller.balancing

    async def locks(self, prefix: bytes | str = b"", *, timeout: float | None = None) -> list[lock_pb2.LockInfo]:
        """List the locks that are held or were held recently.

        Args:
            prefix: List only the locks whose names start with this.
            timeout: The time limit in seconds for each page of 1,000 locks.

        Returns:
            The holder, the waiters and the last holders of each lock, in name order.
        """
        command = Command()
        request, found = command.locks, list[lock_pb2.LockInfo]()
        request.name, request.prefix = as_bytes(prefix), True
        while True:
            data, key = command.SerializeToString(), request.name or SMALLEST_KEY
            page = (await self._caller.call(data, key, write=False, timeout=self._seconds(timeout))).locks
            found.extend(page.locks)
            if not page.more:
                return found
            request.after = page.locks[-1].name

    async def raise_token_floor(self, floor: int, *, timeout: float | None = None) -> None:
        """Make all future fencing tokens greater than `floor`.

        Use it when this cluster replaces another one whose tokens are stored in other systems. The call is idempotent,
        and it cannot be undone. It never lowers tokens, and locks that are held keep their tokens.

        Args:
            floor: A number from 0 to 2**63 - 1. Tokens above 2**53 are not exact as floating-point numbers.
            timeout: The time limit in seconds. The default is the client's.

        Raises:
            NotUpgraded: The cluster is below feature level 10.
            OutcomeUnknown: The floor may have been raised in only some shards. Repeat the call.
        """
        if isinstance(floor, bool) or not isinstance(floor, int):
            raise TypeError(f"floor must be an int, not {type(floor).__name__}")
        if not 0 <= floor < TOKEN_FLOOR_LIMIT:
            raise ValueError(f"floor must be between 0 and 2**63 - 1; got {floor}")
        deadline, starts = self._clock.now() + self._seconds(timeout), [SMALLEST_KEY]

        async def raise_in_shard(start: bytes) -> None:
            command = Command(token_floor=lock_pb2.TokenFloorRequest(name=start, floor=floor))
            if end := (await self._writer.write(command, start, deadline - self._clock.now())).token_floor.end:
                starts.append(end)

        change = "the token floor was raised in only some shards (it is safe to repeat the call)"
        await scatter(raise_in_shard, lambda: starts, lambda _: change)

    async def compact(self, revision: int | Position, *, timeout: float | None = None) -> None:
        """Discard the history before a revision. The revision itself stays readable.

        Args:
            revision: A revision, or a position (one revision per shard) that covers all keys, such as the result of
                `position()`. A cluster with several shards needs a position.
            timeout: The time limit in seconds. The default is the client's timeout.

        Raises:
            Compacted: That history has already been discarded.
            FutureRevision: The revision does not exist yet.
            Retryable, OutcomeUnknown: The cluster was unavailable.
        """
        deadline = self._clock.now() + self._seconds(timeout)
        check_revision("revision", revision)
        shards = (
            [(0, SMALLEST_KEY, revision)] if isinstance(revision, int) else await self._shards_of(revision, deadline)
        )

        async def compact_shard(target: tuple[int, bytes, int]) -> Compacted | None:
            command = Command()
            command.compact.shard, key, command.compact.revision = target
            try:
                await self._writer.write(command, key, deadline - self._clock.now())
            except Compacted as error:  # The shard has not changed since its last compaction.
                return error
            return None

        change = "only some shards are compacted (it is safe to repeat the call)"
        skipped = await scatter(
            compact_shard, lambda: shards, lambda done: None if all(done) else change, in_order=True
        )
        if skipped[0] and all(skipped):
            raise skipped[0]

    async def leases(self, *, timeout: float | None = None) -> list[lease_pb2.LeaseInfo]:
        """List all leases in the cluster with their keys and remaining time, in order of their ids.

        `timeout` applies to each page of 1,000 leases.
        """
        command = Command()
        request, found = command.leases, list[lease_pb2.LeaseInfo]()
        request.SetInParent()
        while True:
            data = command.SerializeToString()
            page = (await self._caller.call(data, SMALLEST_KEY, write=False, timeout=self._seconds(timeout))).leases
            found.extend(page.leases)
            if not page.more:
                return found
            request.after = page.leases[-1].lease

    async def status(self, endpoint: str, *, timeout: float | None = None) -> cluster_pb2.StatusResponse:
        """Return the status that the node at `endpoint` ("host:port") reports about itself.

        Raises:
            OstrakaError: The node did not respond. This call is not retried, so that it can detect a node that is down.
        """
        request, seconds = cluster_pb2.StatusRequest(), self._seconds(timeout)
        return await self._caller.call_node(checked(endpoint), STATUS, request, timeout=seconds)

    async def members(self, *, timeout: float | None = None) -> cluster_pb2.MembersResponse:
        """Return the cluster's nodes and their replicas, as seen by the node that responds."""
        request, seconds = cluster_pb2.MembersRequest(), self._seconds(timeout)
        return await self._caller.call_any(MEMBERS, request, write=False, timeout=seconds)

    async def shards(self, *, timeout: float | None = None) -> cluster_pb2.ShardsResponse:
        """Return the cluster's shards and their leaders, as seen by the node that responds."""
        request, seconds = cluster_pb2.ShardsRequest(), self._seconds(timeout)
        return await self._caller.call_any(SHARDS, request, write=False, timeout=seconds)

    async def transfer_leader(self, shard: int, node: str, *, timeout: float | None = None) -> None:
        """Make the node with the name `node` the leader of `shard`, and wait until it leads.

        Raises:
            NoSuchShard: The shard does not exist.
            NoSuchNode: The cluster has no node of this name.
            DeadlineExceeded: The transfer was abandoned, for example because the node is down.
            OutcomeUnknown: The node may still become the leader.
        """
        request, seconds = cluster_pb2.TransferLeaderRequest(shard=shard, node=node), self._seconds(timeout)
        await self._caller.call_any(TRANSFER_LEADER, request, write=True, timeout=seconds)

    async def split(
        self, key: bytes | str | None = None, *, shard: int | None = None, timeout: float | None = None
    ) -> cluster_pb2.SplitResponse:
        """Split a shard, and wait until the new shard has a leader. Pass either `key` or `shard`.

        Args:
            key: The first key of the new shard. Nothing changes if a shard already starts there.
            shard: The number of a shard to split in the middle of its keys.
            timeout: The time limit in seconds. The default is the client's.

        Returns:
            The number and the first key of the new shard.

        Raises:
            NotUpgraded: The cluster's feature level does not support splits.
            OutcomeUnknown: The split may have happened. Check with `shards`.
        """
        if (key is None) == (shard is None):
            raise ValueError(
                "pass either key= (the first key of the new shard) or shard= (the number of the shard to split)"
            )
        request = cluster_pb2.SplitRequest(key=b"" if key is None else as_bytes(key), shard=shard or 0)
        deadline = self._clock.now() + self._seconds(timeout)
        while True:
            try:
                with _newer_rpc("splitting a shard"):
                    return await self._caller.call_any(SPLIT, request, write=True, timeout=deadline - self._clock.now())
            except OutcomeUnknown:  # Only a split at a key is idempotent.
                if not request.key or self._clock.now() + RETRY_PAUSE_S > deadline:
                    raise
                await self._caller.pause(self._clock.now() + RETRY_PAUSE_S)

    async def finish_upgrade(self, *, timeout: float | None = None) -> int:
        """Finish a rolling upgrade by enabling the new release's features. After this, no node can be downgraded.

        Returns:
            The new feature level, once every shard has it.

        Raises:
            NotUpgraded: A node is down or runs an older release. The message names it.
        """
        request, seconds = cluster_pb2.FinishUpgradeRequest(), self._seconds(timeout)
        with _newer_rpc("finishing an upgrade"):
            return (await self._caller.call_any(FINISH_UPGRADE, request, write=True, timeout=seconds)).feature_level

    async def _shards_of(self, position: Position, deadline: float) -> list[tuple[int, bytes, int]]:
        """Return the number, first key and revision of each shard.

        Raises ValueError if the position (one revision per shard) omits a shard.
        """
        wanted = {part.start for part in position.wire.parts[1:]}
        while True:  # The node that responds may not know the newest shards yet.
            request, left = cluster_pb2.ShardsRequest(), deadline - self._clock.now()
            response = await self._caller.call_any(SHARDS, request, write=False, timeout=left)
            starts = {shard.shard: shard.start or SMALLEST_KEY for shard in response.shards}
            if not (unknown := wanted.difference(starts.values())):
                return [(shard, start, position.revision_of(start)) for shard, start in starts.items()]
            if self._clock.now() + RETRY_PAUSE_S >= deadline:
                why = f"the position refers to a shard that starts at key {min(unknown)!r}, but no node knows it"
                raise DeadlineExceeded(f"{why}: the position may come from another cluster")
            await self._caller.pause(self._clock.now() + RETRY_PAUSE_S)

    def _seconds(self, timeout: float | None) -> float:
        return self._timeout if timeout is None else _checked_timeout(timeout)


@contextmanager
def _newer_rpc(action: str) -> Iterator[None]:
    """Raise NotUpgraded if the `with` block calls an RPC that a node's older release does not implement."""
    try:
        yield
    except Unsupported as error:
        why = f"a node runs an older release that does not support {action}: {error.why}"
        raise _RpcNotUpgraded(why, detail=error.detail) from None


def _checked_timeout(timeout: float) -> float:
    if not 0 < timeout < math.inf:
        raise ValueError(f"timeout must be positive and finite; got {timeout}")
    return timeout
