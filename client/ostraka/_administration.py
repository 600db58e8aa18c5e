"""What a client asks of the cluster as a whole: its nodes, shards and leaders, all locks and leases."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

from ostraka._caller import Caller
from ostraka._codec import SMALLEST_KEY, as_bytes
from ostraka._endpoints import checked
from ostraka._over_shards import OverShards
from ostraka.balancing import Balancing
from ostraka.errors import Unsupported, _RpcNotUpgraded
from ostraka.transport import FINISH_UPGRADE, MEMBERS, SHARDS, STATUS, TRANSFER_LEADER
from ostraka.v1 import cluster_pb2, lease_pb2, lock_pb2
from ostraka.v1.exchange_pb2 import Command


class Administration:
    """A part of every client."""

    _caller: Caller
    _over_shards: OverShards
    _timeout: float

    @property
    def balancer(self) -> Balancing:
        """How reads are spread over the nodes, to look at: `snapshot()` tells of each."""
        return self._caller.balancing

    async def locks(self, prefix: bytes | str = b"", *, timeout: float | None = None) -> list[lock_pb2.LockInfo]:
        """The locks whose names begin so, that are held or were lately: with holder, waiters and last holders."""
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

    async def leases(self, *, timeout: float | None = None) -> list[lease_pb2.LeaseInfo]:
        """All leases, with their keys."""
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
        """The state of the node at this address, as it sees itself. Not retried: the answer may be that it is down."""
        request, seconds = cluster_pb2.StatusRequest(), self._seconds(timeout)
        return await self._caller.call_node(checked(endpoint), STATUS, request, timeout=seconds)

    async def members(self, *, timeout: float | None = None) -> cluster_pb2.MembersResponse:
        """The nodes and their replicas, as seen by the node that answers (see the header)."""
        request, seconds = cluster_pb2.MembersRequest(), self._seconds(timeout)
        return await self._caller.call_any(MEMBERS, request, write=False, timeout=seconds)

    async def shards(self, *, timeout: float | None = None) -> cluster_pb2.ShardsResponse:
        """The layout and the leaders, as seen by the node that answers (see the header)."""
        request, seconds = cluster_pb2.ShardsRequest(), self._seconds(timeout)
        return await self._caller.call_any(SHARDS, request, write=False, timeout=seconds)

    async def transfer_leader(self, shard: int, node: str, *, timeout: float | None = None) -> None:
        """Make the named node the leader of a shard; returns once it leads."""
        request, seconds = cluster_pb2.TransferLeaderRequest(shard=shard, node=node), self._seconds(timeout)
        await self._caller.call_any(TRANSFER_LEADER, request, write=True, timeout=seconds)

    async def split(
        self, key: bytes | str | None = None, *, shard: int | None = None, timeout: float | None = None
    ) -> cluster_pb2.SplitResponse:
        """Have a new shard begin with `key`, or with one in the middle of `shard`; returns once it has a leader.
        Nothing changes where a shard begins there already."""
        if (key is None) == (shard is None):
            raise ValueError("name either the first key of the new shard, or the shard= that is to be split")
        request = cluster_pb2.SplitRequest(key=b"" if key is None else as_bytes(key), shard=shard or 0)
        with _newer_rpc("splitting a shard"):
            return await self._over_shards.split(request, self._seconds(timeout))

    async def finish_upgrade(self, *, timeout: float | None = None) -> int:
        """Use all that the nodes' release can do; returns the feature level, once every group has it. Final: no older
        release takes part from then on. Raises NotUpgraded, naming the nodes that are down or run one."""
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
        raise ValueError(f"timeout is {timeout} s; it must be positive and finite")
    return timeout
