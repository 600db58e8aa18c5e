"""The client methods that concern the whole cluster: its nodes, shards, leaders, locks and leases."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

from ostraka._calls.caller import Caller
from ostraka._codec import SMALLEST_KEY, as_bytes
from ostraka._over_shards import OverShards
from ostraka._routing.endpoints import checked
from ostraka.balancing import Balancing
from ostraka.errors import Unsupported, _RpcNotUpgraded
from ostraka.transport import FINISH_UPGRADE, MEMBERS, SHARDS, STATUS, TRANSFER_LEADER
from ostraka.v1 import cluster_pb2, lease_pb2, lock_pb2
from ostraka.v1.exchange_pb2 import Command


class Administration:
    """The administrative methods of `Client`."""

    _caller: Caller
    _over_shards: OverShards
    _timeout: float

    @property
    def balancer(self) -> Balancing:
        """A view of how reads are distributed. Its `snapshot()` method returns statistics for each node."""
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
        if not 0 <= floor < 1 << 63:
            raise ValueError(f"floor must be between 0 and 2**63 - 1; got {floor}")
        await self._over_shards.raise_token_floor(floor, self._seconds(timeout))

    async def leases(self, *, timeout: float | None = None) -> list[lease_pb2.LeaseInfo]:
        """List all leases with their keys and remaining time, in order of their ids.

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
        """Return the state of the node at `endpoint` ("host:port"), as that node reports it.

        Raises:
            OstrakaError: The node did not respond. This call is not retried, so that it can detect a node that is down.
        """
        request, seconds = cluster_pb2.StatusRequest(), self._seconds(timeout)
        return await self._caller.call_node(checked(endpoint), STATUS, request, timeout=seconds)

    async def members(self, *, timeout: float | None = None) -> cluster_pb2.MembersResponse:
        """Return the nodes and their replicas, as seen by the node that is named in the response's header."""
        request, seconds = cluster_pb2.MembersRequest(), self._seconds(timeout)
        return await self._caller.call_any(MEMBERS, request, write=False, timeout=seconds)

    async def shards(self, *, timeout: float | None = None) -> cluster_pb2.ShardsResponse:
        """Return the shards and their leaders, as seen by the node that is named in the response's header."""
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
            raise ValueError("pass either key, the first key of the new shard, or shard, the shard to split")
        request = cluster_pb2.SplitRequest(key=b"" if key is None else as_bytes(key), shard=shard or 0)
        with _newer_rpc("splitting a shard"):
            return await self._over_shards.split(request, self._seconds(timeout))

    async def finish_upgrade(self, *, timeout: float | None = None) -> int:
        """Enable all features of the nodes' release. After this, no node can be downgraded.

        Returns:
            The new feature level, once every shard has it.

        Raises:
            NotUpgraded: A node is down or runs an older release. The message names it.
        """
        request, seconds = cluster_pb2.FinishUpgradeRequest(), self._seconds(timeout)
        with _newer_rpc("finishing an upgrade"):
            return (await self._caller.call_any(FINISH_UPGRADE, request, write=True, timeout=seconds)).feature_level

    def _seconds(self, timeout: float | None) -> float:
        return self._timeout if timeout is None else checked_timeout(timeout)


@contextmanager
def _newer_rpc(action: str) -> Iterator[None]:
    """Report an RPC that the first release does not implement as NotUpgraded."""
    try:
        yield
    except Unsupported as error:
        why = f"a node runs an older release that does not support {action}: {error.why}"
        raise _RpcNotUpgraded(why, detail=error.detail) from None


def checked_timeout(timeout: float) -> float:
    if not 0 < timeout < math.inf:
        raise ValueError(f"timeout must be positive and finite; got {timeout}")
    return timeout
