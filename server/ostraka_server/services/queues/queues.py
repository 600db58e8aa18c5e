"""Executes the authorized requests of `ostraka.v1.Queue`, and sends each take to the node that dispatches its queue."""

from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

from google.protobuf.message import DecodeError, Message

from ostraka._aio.queue import single_puts
from ostraka._aio.queue.claims import Claim, Claimant
from ostraka._aio.queue.line import LAST_ATTEMPT_S, Taker
from ostraka._aio.queue.messages import claim_of, policy_of
from ostraka._aio.queue.moves import Ending, Mover
from ostraka._core.leases.lease import DEFAULT_TTL_S
from ostraka._protocol.queue_keys import Keys
from ostraka._transport import Method, TransportError
from ostraka._util.background import shielded
from ostraka._util.clock import Clock, Interrupt, interruptible
from ostraka.txn import Enqueue
from ostraka.v1 import queue_pb2 as pb
from ostraka.v1.common_pb2 import Reason, ResponseHeader
from ostraka.v1.exchange_pb2 import Actor, Command, Reply
from ostraka.v1.lock_pb2 import FencedRequest
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.routing.gateway.local import LocalReplicas
from ostraka_server.routing.gateway.routing import RoutingTable
from ostraka_server.routing.peers.unary import PeerTransport
from ostraka_server.services.queues.clients import LocalClient, LocalClients
from ostraka_server.services.queues.hosted import HostedQueue, RecentTakes
from ostraka_server.services.queues.messages import check_take, claimant_of, executing, response_of
from ostraka_server.wire.queue_pb2 import ForwardedTake

WAIT_S_MAX: Final = 60.0
"""The longest wait of a *take*, which is a request for jobs.

It bounds how long a frozen worker stays in line. A job that is delivered to such a worker wastes one of its attempts.
"""
IDLE_S: Final = 120.0
"""The time without a take after which a node forgets a queue. It exceeds the duration of every take."""
IDLE_QUEUES_MAX: Final = 1000
"""The number of queues above which a node forgets idle ones early."""

FORWARDED_TAKE: Final = "/ostraka_server.wire.Queue/Take"
"""The path of the RPC between nodes, whose request is a `ForwardedTake`."""
_TAKE: Final = Method(FORWARDED_TAKE, pb.TakeJobsResponse)
_WITHDRAW: Final = Method(FORWARDED_TAKE, pb.ReleaseJobResponse)
_NODE_FAILURES: Final = Reason.REASON_UNSPECIFIED, Reason.SHUTTING_DOWN, Reason.NOT_READY
"""The reasons that make a client avoid the node that returns them. They are replaced in the error of another node."""


class Queues:
    """The work queues of one node. Its methods raise RequestFailed."""

    def __init__(
        self,
        node: str,
        gateway: Gateway,
        clients: LocalClients,
        peers: PeerTransport,
        addresses: Mapping[str, str],
        clock: Clock,
    ) -> None:
        """Create the queues. `addresses` is a live mapping of each node's client address."""
        self._node = node
        self._gateway = gateway
        self._clients = clients
        self._peers = peers
        self._addresses = addresses
        self._clock = clock
        self._table = RoutingTable()
        self._cluster = 0
        self._leaders: tuple[tuple[int, str | None], ...] = ()
        """Each shard's group and leader at the last check, to skip the routing updates that change no leader."""
        self._recent = RecentTakes()
        self._hosted = OrderedDict[bytes, _QueueUsage]()
        """The queues that this node dispatches. The one that has been idle the longest comes first."""
        self._running_takes: dict[Interrupt, tuple[Keys, str]] = {}
        """The takes in progress, each with its queue and the node that dispatches it."""
        self._rejection: Reply | None = None
        """The error for all requests, once this node is shutting down."""

    def open(self, local: LocalReplicas, cluster: int) -> None:
        """Start to follow the leaders of the shards. Call this when the gateway opens."""
        self._table = local.table
        self._cluster = cluster
        local.table.subscribe(self._on_descriptor)

    async def run(self) -> None:
        """Free the queues and clients that are no longer used, until cancelled."""
        try:
            while True:
                await self._clock.sleep(IDLE_S)
                for name, usage in list(self._hosted.items()):
                    if not usage.takes and usage.used_at + IDLE_S <= self._clock.now():
                        del self._hosted[name]
                if self._hosted:
                    self._clients.of(None)  # This marks the hosted queues' client as used, so it stays open.
                await self._clients.close_idle()
        finally:
            await self.retire()

    async def retire(self) -> None:
        """Send the waiting takes to other nodes, and reject further requests."""
        self._rejection = errors.shutting_down(self._node)
        self._hosted.clear()
        for interrupt in self._running_takes:
            interrupt.fire()
        await self._clients.close_idle(0.0)

    def check_available(self) -> None:
        """Raise the error for a request if this node does not serve."""
        rejection = self._rejection or self._gateway.rejection
        if rejection is not None:
            raise RequestFailed(rejection)

    def header(self, keys: Keys) -> ResponseHeader:
        """Return a header that names the shard of a queue, and the node that dispatches it."""
        shard = self._table.layout.shard_of(keys.jobs)
        node = self._leader_of(keys) or self._node
        return ResponseHeader(cluster=self._cluster, shard=shard.shard, node=node, time=self._clients.seen.highest)

    async def order_after(self, seen_time: int) -> None:
        """Make all further writes to queues, and the times in `header`, follow a logical time in every snapshot."""
        seen = self._clients.seen
        if seen_time and seen_time > seen.highest:
            confirmed = await self._gateway.confirm_time(seen_time)
            seen.highest = max(seen.highest, confirmed)

    async def put(self, job: Enqueue, fences: FencedRequest | None = None) -> pb.PutJobResponse:
        """Add a job, if the locks of `fences` are held."""
        fence = None if fences is None else [(each.name, each.token) for each in fences.fences]
        with executing():
            job_id, is_new = await single_puts.add(self._clients.of(None), Keys(job.queue), job, fence, timeout=None)
        return pb.PutJobResponse(id=job_id, is_new=is_new)

    async def take(
        self,
        request: pb.TakeJobsRequest,
        keys: Keys,
        actor: Actor | None,
        timeout_s: float | None,
        on_claim: Callable[[], object] = lambda: None,
    ) -> pb.TakeJobsResponse:
        """Execute a valid take at the node that dispatches its queue.

        `on_claim` is passed to the `Taker` if the take runs on this node. Otherwise it is called before forwarding.
        """
        wait_s = min(request.wait_ms / 1000, WAIT_S_MAX)
        if timeout_s is not None:  # The wait leaves time for a last attempt before the caller's deadline.
            wait_s = min(wait_s, max(timeout_s - LAST_ATTEMPT_S, timeout_s / 2))
        request.wait_ms = int(1000 * wait_s)
        await self.order_after(request.seen_time)

        async with self._routing(keys) as leader:
            if leader == self._node:
                response = await self._take_here(request, keys, actor, on_claim)
            else:
                on_claim()
                response = await self._forward(_TAKE, leader, ForwardedTake(take=request, actor=actor))

        seen = self._clients.seen
        response.header.time = seen.highest = max(seen.highest, response.header.time)
        return response

    async def withdraw(self, request: pb.TakeJobsRequest, keys: Keys, actor: Actor | None) -> pb.ReleaseJobResponse:
        """Withdraw a valid take at the node that dispatches its queue."""
        async with self._routing(keys) as leader:
            if leader != self._node:
                return await self._forward(_WITHDRAW, leader, ForwardedTake(take=request, actor=actor, withdraw=True))
            with executing():
                claimant = claimant_of(request, keys, self._clients.of(actor))
                return pb.ReleaseJobResponse(released=await self._use_queue(keys).queue.withdraw(claimant))

    async def acknowledge(self, receipt: pb.JobReceipt, keys: Keys, actor: Actor | None) -> pb.AcknowledgeJobResponse:
        """Acknowledge a job, in one transaction with the user's concurrent acknowledgements and claims."""
        client = self._clients.of(actor)
        with executing():
            done = await client.combiner.execute(_claim_of(receipt, keys, client).acknowledging(), receipt.key)
        return pb.AcknowledgeJobResponse(header=ResponseHeader(revision=done.revision), acknowledged=done.succeeded)

    def acknowledging(self, receipt: pb.JobReceipt, keys: Keys) -> Command:
        """Return the transaction that acknowledges a job."""
        command = Command()
        _claim_of(receipt, keys, self._clients.of(None)).acknowledging().put_into(command)
        return command

    async def release(self, receipt: pb.JobReceipt, keys: Keys, ending: Ending) -> pb.ReleaseJobResponse:
        """End a delivery without an acknowledgement."""
        client = self._clients.of(None)
        with executing():
            job = await client.get(receipt.key)
            if job is None:
                return pb.ReleaseJobResponse()
            release = _claim_of(receipt, keys, client, job.value).release(ending)
            if release is None:
                return pb.ReleaseJobResponse()
            return pb.ReleaseJobResponse(released=bool(await shielded(release)))

    async def serve_peer(self, data: bytes, timeout_s: float) -> bytes:
        """Execute another node's `ForwardedTake`, and return the serialized response. Raises TransportError."""
        try:
            forwarded = ForwardedTake.FromString(data)
            request = forwarded.take
            actor = forwarded.actor if forwarded.HasField("actor") else None
            keys = check_take(request)
            self.check_available()
            if self._leader_of(keys) != self._node:  # A take is forwarded only once.
                raise RequestFailed(self._moved_error(keys))
            if forwarded.withdraw:
                return (await self.withdraw(request, keys, actor)).SerializeToString()
            return (await self.take(request, keys, actor, timeout_s)).SerializeToString()
        except DecodeError:
            raise TransportError(errors.invalid("the request is not a valid ForwardedTake message").error) from None
        except RequestFailed as failed:
            raise TransportError(failed.reply.error) from None

    async def _take_here(
        self, request: pb.TakeJobsRequest, keys: Keys, actor: Actor | None, on_claim: Callable[[], object]
    ) -> pb.TakeJobsResponse:
        received_at = self._clock.now()
        usage = self._use_queue(keys)
        claimant = claimant_of(request, keys, self._clients.of(actor))
        # Takers with the same `Taker.group` accept each other's claims, so a retry inherits those that are in flight.
        # A take without an id cannot be retried, and gets a unique value.
        identity = request.id or object()
        taker = Taker(
            claimant,
            group=(claimant.mover.client, identity),
            skips_suspects=lambda: request.skip_suspects,
            count=request.count or 1,
            on_claim=on_claim,
        )
        usage.takes += 1
        try:
            with executing():
                return response_of(await usage.queue.take(taker, request.wait_ms / 1000), received_at)
        finally:
            usage.takes -= 1

    def _use_queue(self, keys: Keys) -> _QueueUsage:
        """Return the state of a queue that this node dispatches, creating it if necessary, and mark it as used."""
        usage = self._hosted.pop(keys.raw_name, None)  # It is inserted again as the most recently used one.
        if usage is None:
            usage = _QueueUsage(keys, HostedQueue(self._clients.of(None), keys, self._recent))
            if len(self._hosted) >= IDLE_QUEUES_MAX:
                name, oldest = self._hosted.popitem(last=False)
                if oldest.takes:  # A queue with takes in progress is not idle, so it is kept.
                    self._hosted[name] = oldest
        usage.used_at = self._clock.now()
        self._hosted[keys.raw_name] = usage
        return usage

    async def _forward[Response: Message](
        self, method: Method[Response], leader: str, forwarded: ForwardedTake
    ) -> Response:
        timeout_s = (forwarded.take.wait_ms + self._gateway.default_timeout_ms) / 1000 + LAST_ATTEMPT_S
        try:
            return method.parse(
                await self._peers.call_node(leader, method.path, forwarded.SerializeToString(), timeout_s)
            )
        except TransportError as failed:
            if failed.error.detail.reason not in _NODE_FAILURES:
                raise RequestFailed(Reply(error=failed.error)) from None
            raise RequestFailed(errors.connection_lost(leader, surely_not_done=False)) from None

    # Which node dispatches a queue

    def _leader_of(self, keys: Keys) -> str | None:
        return self._table.leader_of(self._table.layout.shard_of(keys.jobs).group)

    def _moved_error(self, keys: Keys) -> Reply:
        """Return the error for a take that has to be sent again, because its queue has another node or none."""
        shard = self._table.layout.shard_of(keys.jobs).shard
        leader = self._leader_of(keys)
        if leader is None or leader not in self._addresses:
            return errors.no_leader(shard)
        return errors.not_leader(shard, leader, self._addresses[leader])

    @asynccontextmanager
    async def _routing(self, keys: Keys) -> AsyncIterator[str]:
        """Yield the node that dispatches a queue. If that changes, the block ends with an error."""
        leader = self._leader_of(keys)
        if leader is not None:
            async with interruptible() as interrupt:
                self._running_takes[interrupt] = keys, leader
                try:
                    yield leader
                    return
                finally:
                    del self._running_takes[interrupt]

        # Either no leader is known, or the block has been interrupted.
        raise RequestFailed(self._rejection or self._moved_error(keys))

    def _on_descriptor(self, group: int) -> None:
        """After a change of the routing table, drop the queues and interrupt the takes whose leader has changed."""
        if not (self._hosted or self._running_takes):
            self._leaders = ()
            return
        leaders = tuple((shard.group, self._table.leader_of(shard.group)) for shard in self._table.layout.shards)
        if leaders == self._leaders:
            return

        self._leaders = leaders
        moved = [name for name, usage in self._hosted.items() if self._leader_of(usage.keys) != self._node]
        for name in moved:
            del self._hosted[name]
        for interrupt, (keys, leader) in self._running_takes.items():
            if self._leader_of(keys) != leader:
                self._gateway.stream_intake.run(interrupt.fire)  # Thousands of takes may be waiting.


@dataclass(eq=False)
class _QueueUsage:
    """A queue that this node dispatches, and how recently it was used."""

    keys: Keys
    queue: HostedQueue
    takes: int = 0
    """The number of takes in progress."""
    used_at: float = 0.0


def _claim_of(receipt: pb.JobReceipt, keys: Keys, client: LocalClient, value: bytes = b"") -> Claim:
    claimant = Claimant(Mover(client, keys, policy_of(receipt.retry)), client.combiner, DEFAULT_TTL_S)
    return claim_of(receipt, claimant, value)
