"""Reads changes for the RPCs that wait, such as watches and locks, and retries during elections and overloads."""

from typing import Final

from ostraka._util.waiting import Backoff
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import RangeRequest
from ostraka.v1.watch_pb2 import ChangesRequest, ChangesResponse
from ostraka_server.api.etcd.errors import EtcdError, Known, from_reply
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace
from ostraka_server.replica.calls.call import NODE, Caller, current_caller
from ostraka_server.replica.calls.change_responses import required_revision
from ostraka_server.replica.calls.conditions import is_overloaded, is_transient
from ostraka_server.routing.gateway.unary import execute_for_stream
from ostraka_server.wire import etcd_pb2 as etcd

RETRY_BACKOFF: Final = Backoff(0.1)

LEADERLESS_S: Final = 3.0
"""How long an RPC that requires a leader waits for one. This outlasts an election."""


def outage_error(keyspace: Keyspace) -> EtcdError:
    """Return the error for an RPC that requires a leader and has not been served for `LEADERLESS_S`.

    etcd's Go client abandons its watches after "no leader", but resumes them after any other UNAVAILABLE. A node that
    is only starting or lagging must therefore not use that text.
    """
    gateway = keyspace.gateway
    if gateway.rejection is not None:
        return from_reply(gateway.rejection)
    knows_leader = gateway.backend is not None and gateway.backend.shards.table.leader_of(keyspace.shard) is not None
    return Known.TIMED_OUT.error() if knows_leader else Known.NO_LEADER.error()


async def pause_before_retry(keyspace: Keyspace, failure: Reply) -> None:
    """Sleep for at least the delay that an error asks for. The pause has jitter, but does not grow with failures."""
    retry_after_ms = failure.error.detail.retry_after_ms
    await keyspace.clock.sleep(RETRY_BACKOFF.pause_s(failures=1, rng=keyspace.random, retry_after_ms=retry_after_ms))


class ChangeReader:
    """Reads the changes and the revision of the shard for one RPC.

    Requests are retried for as long as the RPC lasts, unless it requires a leader. The methods raise EtcdError for
    permanent errors, and if this node has stopped serving clients.
    """

    def __init__(self, keyspace: Keyspace, rpc: EtcdRpc) -> None:
        self.is_failing = False
        """Whether the last attempt has failed for lack of a leader. An overload does not count."""
        self._keyspace = keyspace
        self._requires_leader = rpc.requires_leader
        self._caller = current_caller()

    async def current_header(self) -> etcd.ResponseHeader:
        """Return a header whose revision includes every write that was acknowledged before the call."""
        request = RangeRequest(key=self._keyspace.routing_key, count_only=True, without_count=True)
        reply = await self._retry(Command(range=request), NODE)
        return self._keyspace.header(reply.range.header)

    async def changes(self, request: ChangesRequest) -> ChangesResponse:
        """Return the next changes. The response may have no events, and other requests may share it.

        During an overload, the first request of a watch (one that is not `continuing`) is retried only for the default
        timeout.
        """
        return (await self._retry(Command(changes=request), self._caller)).changes

    async def _retry(self, command: Command, caller: Caller) -> Reply:
        """Send a command until it succeeds. After a failure, a long poll is changed into a read that does not wait."""
        keyspace = self._keyspace
        failing_since: float | None = None
        is_new_watch = command.HasField("changes") and not command.changes.continuing
        while True:
            reply = await self._send(command, caller)
            if not reply.HasField("error"):
                return reply

            now = keyspace.clock.now()
            if failing_since is None:
                failing_since = now
            if is_overloaded(reply):
                if is_new_watch and now >= failing_since + keyspace.gateway.default_timeout_ms / 1000:
                    raise from_reply(reply)
            elif not is_transient(reply):
                raise from_reply(reply)
            elif self._requires_leader and now >= failing_since + LEADERLESS_S:
                raise outage_error(keyspace)

            # If the retry waited for a change, `is_failing` would stay set on an idle shard that has recovered.
            if _is_long_poll(command):
                command.changes.until = required_revision(command.changes)
            await pause_before_retry(keyspace, reply)

    async def _send(self, command: Command, caller: Caller) -> Reply:
        gateway = self._keyspace.gateway
        timeout_ms = gateway.timeout_ms_max if command.HasField("changes") else gateway.default_timeout_ms
        reply = await execute_for_stream(gateway, command, timeout_ms, caller)
        self.is_failing = reply.HasField("error") and is_transient(reply)
        return reply


def _is_long_poll(command: Command) -> bool:
    """Return whether a command waits for changes, which it does unless `until` names its last revision."""
    return command.HasField("changes") and not command.changes.until
