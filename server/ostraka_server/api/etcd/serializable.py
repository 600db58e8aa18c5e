"""Makes a node's serializable reads include the writes that it has acknowledged.

An etcd member applies a write before it acknowledges it. A follower here passes on the leader's reply, and applies the
write later. Waiting for that would slow down every write, so only a read that turns out to be stale waits.

A compaction has no revision, so a follower may briefly serve the history that it has discarded.
"""

from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from ostraka.v1.common_pb2 import ResponseHeader
from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace
from ostraka_server.replica.calls.call import NODE, acting_as

CATCH_UP_S_MAX: Final = 2.0
"""How long a stale read waits for the leader. It also waits for at most half of its remaining time."""


class _Response(Protocol):
    @property
    def header(self) -> ResponseHeader: ...


async def including_own_writes[R: _Response](
    keyspace: Keyspace, read: Callable[[int], Awaitable[R]], rpc: EtcdRpc
) -> R:
    """Return the result of a serializable read that is not older than any earlier response of this node.

    `read` takes the native `min_revision`. If no leader responds, the older result is returned, because clients choose
    serializable reads so that they need no quorum.
    """
    reported_before = keyspace.reported_revision
    response = await read(0)  # The first attempt has no minimum revision.
    if response.header.revision >= reported_before:
        return response
    if await catch_up(keyspace, rpc) is None:
        return response
    return await read(reported_before)


async def catch_up(keyspace: Keyspace, rpc: EtcdRpc) -> int | None:
    """Bring this node's replica up to date with a linearizable read. Return its revision, or None if that fails.

    After a read has failed for `CATCH_UP_S_MAX`, this returns None immediately until `reported_revision` changes.
    """
    reported_before = keyspace.reported_revision
    if reported_before == keyspace.unreachable_revision:
        return None

    now = keyspace.clock.now()
    wait_s = min(CATCH_UP_S_MAX, (keyspace.deadline(rpc) - now) / 2)
    try:
        with acting_as(NODE):
            return (await keyspace.current_header(EtcdRpc(now + wait_s, requires_leader=True))).revision
    except EtcdError:
        if keyspace.clock.now() >= now + CATCH_UP_S_MAX:
            keyspace.unreachable_revision = reported_before  # Otherwise every read of a long outage would wait again.
        return None
