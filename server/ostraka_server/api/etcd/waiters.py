"""The queue behind etcd's locks and elections, which clients also implement themselves with the same keys.

Each waiter has the key `NAME/LEASE`, with the lease id in hexadecimal, and attaches it to that lease. The key with the
lowest creation revision is the owner. A waiter watches only its predecessor, so a release wakes one waiter.
Because the keys are the same, a lock of this service excludes `etcdctl lock`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

from ostraka._util.background import Background, ignore_outcome, shielded
from ostraka._util.waiting import Retry
from ostraka.errors import Status
from ostraka.v1.common_pb2 import COMPACTED
from ostraka.v1.watch_pb2 import ChangesRequest
from ostraka_server.api.etcd.changes import RETRY_BACKOFF, ChangeReader
from ostraka_server.api.etcd.errors import EtcdError, RecipeFailure
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace
from ostraka_server.api.etcd.kv import KvService
from ostraka_server.api.etcd.large.parts import whole
from ostraka_server.api.etcd.leases import LeaseService
from ostraka_server.wire import etcd_pb2 as etcd

DEFAULT_TTL_S: Final = 60
"""The TTL of the lease that the server grants if a request names none. The server does not renew it."""

OUTAGE_S_MAX: Final = 30.0
"""How long a request on behalf of a waiter is retried while the shard is unavailable."""


class Ownership(NamedTuple):
    """The key of a waiter that has become the owner."""

    kv: etcd.KeyValue
    joined: etcd.ResponseHeader
    """The header of the transaction that wrote the key."""
    acquired: etcd.ResponseHeader
    """The header of the transaction that found the key to be the owner."""


class _Entry(NamedTuple):
    """A waiter's key, as of the transaction that wrote it."""

    header: etcd.ResponseHeader
    kv: etcd.KeyValue
    is_first: bool
    was_owner: bool
    """Whether the key already was the owner before this RPC, which therefore must not remove it."""


def queue_of(name: bytes) -> etcd.RangeRequest:
    """Return the request for the owner of a lock or an election. Its range contains the keys of all waiters."""
    return etcd.RangeRequest(
        key=name + b"/",
        range_end=name + b"0",  # This is the byte after the slash.
        sort_target=etcd.RangeRequest.CREATE,
        sort_order=etcd.RangeRequest.ASCEND,
        limit=1,
    )


def if_created_at(key: bytes, revision: int, operation: etcd.RequestOp) -> etcd.TxnRequest:
    """Return a transaction that executes an operation only if a key exists and was created at this revision."""
    # A creation revision of 0 would match a missing key.
    compare = etcd.Compare(key=key, target=etcd.Compare.CREATE, create_revision=revision or -1)
    return etcd.TxnRequest(compare=[compare], success=[operation])


@contextmanager
def recipe_errors() -> Iterator[None]:
    """Give the errors in a request the code UNKNOWN, as etcd's lock and election services do. The text is kept."""
    try:
        yield
    except EtcdError as error:
        if error.code in (Status.INVALID_ARGUMENT, Status.NOT_FOUND):
            error.code = Status.UNKNOWN
        raise


class Waiters:
    """Adds the callers of one node to the queues, and removes those that stop waiting."""

    def __init__(self, keyspace: Keyspace, kv: KvService, leases: LeaseService) -> None:
        self._keyspace = keyspace
        self._kv = kv
        self._leases = leases
        self._background = Background()

    async def acquire(self, name: bytes, lease: int, value: bytes, rpc: EtcdRpc) -> Ownership:
        """Join a queue and wait to become its owner. A caller that fails or is cancelled leaves the queue.

        Raises:
            EtcdError: The lease does not exist, or the caller's key was deleted while it waited.
        """
        if not lease:
            granted = await self._leases.grant(etcd.LeaseGrantRequest(TTL=DEFAULT_TTL_S), rpc)
            lease = granted.ID

        put = etcd.PutRequest(key=b"%s/%x" % (name, lease), value=value, lease=lease)
        joining = self._background.start(self._join(name, put, rpc))
        try:
            entry = await shielded(joining)  # After a cancellation, `_leave` needs this result.
            acquired = entry.header if entry.is_first else await self._wait(name, entry.kv, rpc)
            return Ownership(entry.kv, entry.header, acquired)
        except EtcdError, asyncio.CancelledError:
            self._background.start(self._leave(joining))
            raise

    async def _join(self, name: bytes, put: etcd.PutRequest, rpc: EtcdRpc) -> _Entry:
        """Write a waiter's key. An existing key keeps its place.

        Unlike in etcd, an existing key is written again. If a client cancels a call and retries it, the `_leave` of the
        cancelled call may run late. It then finds a newer revision, and does not release the retry's lock.
        """
        read_own = etcd.RequestOp(request_range=etcd.RangeRequest(key=put.key))
        read_first = etcd.RequestOp(request_range=queue_of(name))
        write = etcd.RequestOp(request_put=put)

        # A new key is first only if it is alone. Counting spares each replica from sorting the whole queue.
        queue = read_first.request_range
        count = etcd.RequestOp(
            request_range=etcd.RangeRequest(key=queue.key, range_end=queue.range_end, count_only=True)
        )
        is_new = etcd.Compare(key=put.key, target=etcd.Compare.CREATE, create_revision=0)
        request = etcd.TxnRequest(
            compare=[is_new], success=[write, read_own, count], failure=[write, read_own, read_first]
        )
        attempts = 0

        async def attempt(attempt_rpc: EtcdRpc) -> etcd.TxnResponse:
            nonlocal attempts
            attempts += 1
            return whole(await self._kv.txn(request, attempt_rpc))

        response = await self.retry(attempt, rpc)
        _, own_response, queue_response = response.responses
        own = own_response.response_range.kvs[0]
        found = queue_response.response_range
        is_first = found.count == 1 if response.succeeded else own.key == found.kvs[0].key
        # Each attempt may have written the key once, so a higher version shows that it existed before this RPC.
        return _Entry(response.header, own, is_first, was_owner=is_first and own.version > attempts)

    async def _wait(self, name: bytes, own: etcd.KeyValue, rpc: EtcdRpc) -> etcd.ResponseHeader:
        """Wait until one transaction finds that the waiter's key exists and that it has no predecessor."""
        # The predecessor is the newest key of the queue that was created before the waiter's own.
        preceding = queue_of(name)
        preceding.sort_order = preceding.DESCEND
        preceding.keys_only = True
        preceding.max_create_revision = own.create_revision - 1
        request = if_created_at(own.key, own.create_revision, etcd.RequestOp(request_range=preceding))
        reader = ChangeReader(self._keyspace, rpc)

        while True:
            response = whole(await self.retry(partial(self._kv.txn, request), rpc))
            if not response.succeeded:
                raise RecipeFailure.SESSION_EXPIRED.error()
            predecessors = response.responses[0].response_range.kvs
            if not predecessors:
                return response.header

            # The waiter also watches its own key, so that it fails as soon as that is deleted.
            keys = (predecessors[0].key, own.key)
            after = response.header.revision
            polls = [self._background.start(self._wait_for_delete(reader, key, after)) for key in keys]
            for poll in polls:
                ignore_outcome(poll)
            try:
                await asyncio.wait(polls, return_when=asyncio.FIRST_COMPLETED)
                await asyncio.gather(*(poll for poll in polls if poll.done()))  # This raises the error of a poll.
            finally:
                for poll in polls:
                    poll.cancel()
                del polls, poll  # The traceback of a failed poll refers to this frame, which forms a cycle.

    async def _wait_for_delete(self, reader: ChangeReader, key: bytes, after: int) -> None:
        """Return when a key has been deleted after a revision, or when the history no longer shows whether it has."""
        request = ChangesRequest(key=self._keyspace.key(key), after=after, no_puts=True, continuing=True)
        try:
            while True:
                response = await reader.changes(request)
                if response.events:
                    return
                request.after = response.through
        except EtcdError as error:
            if error.reason != COMPACTED:
                raise

    async def _leave(self, joining: asyncio.Task[_Entry]) -> None:
        """Delete a waiter's key, unless a later RPC has written it. If this fails, the key ends with its lease."""
        with suppress(EtcdError):
            entry = await joining
            if not entry.was_owner:
                unchanged = etcd.Compare(key=entry.kv.key, target=etcd.Compare.MOD, mod_revision=entry.kv.mod_revision)
                delete = etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(key=entry.kv.key))
                request = etcd.TxnRequest(compare=[unchanged], success=[delete])
                await self.retry(partial(self._kv.txn, request), EtcdRpc())

    async def retry[T](self, attempt: Callable[[EtcdRpc], Awaitable[T]], rpc: EtcdRpc) -> T:
        """Repeat an idempotent request during an outage, for up to `OUTAGE_S_MAX`.

        Each attempt has the default timeout instead of the deadline of `rpc`, which may wait for much longer.
        """
        keyspace = self._keyspace
        retry = Retry(keyspace.clock, RETRY_BACKOFF, keyspace.clock.now() + OUTAGE_S_MAX, rng=keyspace.random)
        while True:
            try:
                return await attempt(EtcdRpc(requires_leader=rpc.requires_leader))
            except EtcdError as error:
                is_outage = error.code == Status.UNAVAILABLE and keyspace.gateway.rejection is None
                is_leaderless = rpc.requires_leader and not keyspace.has_leader
                if not is_outage or is_leaderless:
                    raise
                has_time_left = await retry.pause()
                if not has_time_left:
                    raise
