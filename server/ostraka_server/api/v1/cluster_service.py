"""The Cluster service: what the asked node knows of itself, the members, the shards; and who is to lead."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NoReturn, Protocol, TypeVar

import grpc
from google.protobuf.message import DecodeError, Message

from ostraka.clock import Clock
from ostraka.errors import Status, to_wire
from ostraka.transport import SHARDS, SPLIT, TRANSFER_LEADER, Method, Transport, TransportError
from ostraka.transport.identity import OneCluster
from ostraka.v1 import cluster_pb2 as pb
from ostraka.v1.cluster_pb2_grpc import ClusterServicer
from ostraka.v1.common_pb2 import Reason, ResponseHeader
from ostraka.v1.exchange_pb2 import Error, Reply
from ostraka_server.api.grpc.errors import refuse
from ostraka_server.api.grpc.handlers import timeout_s
from ostraka_server.calls import errors
from ostraka_server.coordination.txn.listing import Unfinished
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.layout import SYSTEM_GROUP, Shard
from ostraka_server.gateway.router import Router
from ostraka_server.hosting.hosted_group import HostedGroup
from ostraka_server.levels import HIGHEST
from ostraka_server.shard.divergence import DigestCheck
from ostraka_server.shard.group import Group
from ostraka_server.shard.transfer import TransferFailure, transfer

Response = TypeVar("Response", bound=Message)

CHECK_TIMEOUT_S = 1.0
TRANSFER_TIMEOUT_S = 5.0
FINISH_TIMEOUT_S = SPLIT_TIMEOUT_S = 10.0


TRANSACTIONS_MAX = 100
"""Of the unfinished ones in a status: the oldest."""


class Member(Protocol):
    """A node of the cluster, by what it advertises."""

    @property
    def node(self) -> str: ...
    @property
    def client_address(self) -> str: ...
    @property
    def replica_address(self) -> str: ...
    @property
    def http_address(self) -> str: ...
    @property
    def replicas(self) -> Mapping[int, int]: ...
    @property
    def reachable(self) -> bool: ...
    @property
    def zone(self) -> str: ...


class ClusterView(Protocol):
    """What the node tells about itself and the others."""

    @property
    def name(self) -> str: ...
    @property
    def cluster(self) -> int: ...
    @property
    def version(self) -> str: ...
    @property
    def uptime_s(self) -> float: ...
    @property
    def members(self) -> Iterable[Member]: ...
    @property
    def groups(self) -> Mapping[int, Group]: ...
    @property
    def hosted(self) -> Mapping[int, HostedGroup]: ...
    @property
    def digest_checks(self) -> Mapping[int, DigestCheck]: ...
    @property
    def ready(self) -> bool: ...
    @property
    def unfinished(self) -> Callable[[], Sequence[Unfinished]]: ...
    @property
    def samples(self) -> Iterable[pb.CallSample]: ...


class Upgrade(Protocol):
    """The upgrade of the cluster to a higher feature level, as the node sees it."""

    @property
    def goal(self) -> int:
        """The highest level that a node knows."""

    @property
    def missing(self) -> Sequence[str]:
        """Which nodes keep the groups from it, and why."""

    def waits_for(self, group: Group) -> Sequence[str]:
        """What keeps the group from it; nothing where it is there."""

    async def finish(self, deadline: float) -> bool:
        """Have every group raised to it, while nothing is `missing`; whether they were by the deadline."""


class Splitter(Protocol):
    """Splits the shards that are led here."""

    async def split(self, group: int, at: bytes | None, deadline: float) -> Reply | bytes:
        """Have a shard begin with the key `at`, by default one in the middle, split off from the shard that this group
        serves. The key, once the new shard has a leader; else why that is not so."""


class Spreader(Protocol):
    """Shares the leaders of shards with the other nodes."""

    @property
    def declines_shards(self) -> bool:
        """Whether they are to hand this one none of their own accord."""

    def drain(self) -> None:
        """A shard was taken from this node by hand."""


ANSWERED_AT = 0.95
"""The fraction of the caller's timeout after which the node responds, because its error says more than a timeout."""


class ClusterService(ClusterServicer):
    """Answered by any node, from what it knows."""

    def __init__(
        self,
        view: ClusterView,
        gateway: Gateway,
        upgrade: Upgrade,
        splitter: Splitter,
        spreader: Spreader,
        transport: Transport,
        clock: Clock,
    ) -> None:
        self._view = view
        self._gateway = gateway
        self._upgrade = upgrade
        self._splitter = splitter
        self._spreader = spreader
        self._transport = transport
        self._clock = clock

    async def Status(self, request: pb.StatusRequest, context: Any) -> pb.StatusResponse:
        return self.status(with_samples=request.samples)

    def status(self, *, with_samples: bool = False) -> pb.StatusResponse:
        """This node, and each of its replicas."""
        view = self._view
        return pb.StatusResponse(
            header=self._header(),
            version=view.version,
            uptime_ms=int(view.uptime_s * 1000),
            ready=view.ready,
            replicas=[
                _status(group, view.hosted.get(number), view.digest_checks.get(number), self._upgrade.waits_for(group))
                for number, group in view.groups.items()
            ],
            feature_level=HIGHEST,
            transactions=[
                pb.UnfinishedTransaction(
                    id=each.id,
                    shard=each.shard,
                    anchor=each.anchor,
                    committed=each.is_committed,
                    age_ms=int((self._clock.now() - each.since) * 1000),
                    shards=each.shards,
                )
                for each in view.unfinished()[:TRANSACTIONS_MAX]
            ],
            samples=view.samples if with_samples else (),
            declines_shards=self._spreader.declines_shards,
        )

    async def Members(self, request: pb.MembersRequest, context: Any) -> pb.MembersResponse:
        members = [
            pb.Member(
                node=member.node,
                client_address=member.client_address,
                replica_address=member.replica_address,
                http_address=member.http_address,
                replicas=[pb.MemberReplica(group=group, replica=id_) for group, id_ in member.replicas.items()],
                reachable=member.reachable,
                zone=member.zone,
            )
            for member in self._view.members
        ]
        return pb.MembersResponse(header=self._header(), members=members)

    async def Shards(self, request: pb.ShardsRequest, context: Any) -> pb.ShardsResponse:
        router = await self._router(context)
        layout = router.layout
        return pb.ShardsResponse(
            header=self._header(),
            layout=layout.number,
            shards=[self._shard(shard, router.groups.get(shard.group)) for shard in layout.shards],
        )

    async def TransferLeader(self, request: pb.TransferLeaderRequest, context: Any) -> pb.TransferLeaderResponse:
        router = await self._router(context)
        group = router.group_of_shard(request.shard)
        if group is None:
            await self._refuse(context, errors.no_such_shard(request.shard))
        target = next((id_ for id_, node in group.members.items() if node == request.node), None)
        if target is None:
            await self._refuse(context, errors.no_such_node(request.node))
        timeout = timeout_s(context, TRANSFER_TIMEOUT_S)
        if group.replica.leader != target and not group.leads:
            return await self._pass_on(TRANSFER_LEADER, group, request, timeout, context)
        gives_shard = group.replica.leader != target and group.id != SYSTEM_GROUP and not router.is_whole
        failure = await transfer(group, target, self._clock, self._clock.now() + ANSWERED_AT * timeout)
        if failure is TransferFailure.BUSY:
            await self._refuse(context, errors.transfer_busy(request.shard, failure.value))
        if failure is not None:
            is_definite = failure is TransferFailure.NOT_CAUGHT_UP
            refusal = errors.transfer_failed(request.shard, request.node, failure.value, surely_not_done=is_definite)
            await self._refuse(context, refusal)
        if gives_shard:
            self._spreader.drain()
        return pb.TransferLeaderResponse(header=self._header())

    async def Split(self, request: pb.SplitRequest, context: Any) -> pb.SplitResponse:
        router = await self._router(context)
        timeout = timeout_s(context, SPLIT_TIMEOUT_S)
        if not request.key and not request.shard:
            await self._refuse(
                context,
                errors.invalid(
                    "key and shard are both unset: pass the first key of the new shard, or the shard to split"
                ),
            )
        shard = router.layout.shard_of(request.key) if request.key else router.shard(request.shard)
        if shard is None:
            await self._refuse(context, errors.no_such_shard(request.shard))
        group = router.groups.get(shard.group)
        if group is None:
            await self._refuse(context, errors.no_leader(shard.shard))
        if request.key == (shard.start or b"\0"):
            return pb.SplitResponse(header=self._header(), shard=shard.shard, key=shard.start)
        if not group.leads:
            return await self._pass_on(SPLIT, group, request, timeout, context)
        until = self._clock.now() + ANSWERED_AT * timeout
        result = await self._splitter.split(shard.group, request.key or None, until)
        if isinstance(result, Reply):
            await self._refuse(context, result)
        made = router.layout.shard_of(result)
        return pb.SplitResponse(header=self._header(), shard=made.shard, key=made.start)

    async def FinishUpgrade(self, request: pb.FinishUpgradeRequest, context: Any) -> pb.FinishUpgradeResponse:
        await self._router(context)
        goal, missing = self._upgrade.goal, self._upgrade.missing
        if missing:
            await self._refuse(context, errors.upgrade_blocked(goal, missing))
        if not await self._upgrade.finish(self._clock.now() + timeout_s(context, FINISH_TIMEOUT_S)):
            await self._refuse(context, errors.deadline(surely_not_done=False))
        return pb.FinishUpgradeResponse(header=self._header(), feature_level=goal)

    async def _pass_on(
        self,
        method: Method[Response],
        group: Group,
        request: pb.TransferLeaderRequest | pb.SplitRequest,
        timeout_s: float,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> Response:
        leader = group.leader_node
        if leader is None:
            await self._refuse(context, errors.no_leader(group.shard))
        address = next(member.client_address for member in self._view.members if member.node == leader)
        if request.forwarded:
            await self._refuse(context, errors.not_leader(group.shard, leader, address))
        request.forwarded = True
        began = self._clock.now()
        if (obstacle := await self._check_leader(address, min(CHECK_TIMEOUT_S, timeout_s / 2))) is not None:
            reply = errors.connection_lost(leader, surely_not_done=True)
            reply.error.message += f" ({obstacle})"
            await self._refuse(context, reply)
        timeout_s -= self._clock.now() - began
        try:
            data = await self._transport.unary(address, method.path, request.SerializeToString(), timeout_s)
            return method.response.FromString(data)
        except TransportError as failed:
            await refuse(context, _forwarding_error(leader, failed.error))
        except DecodeError:
            expected = method.response.DESCRIPTOR.name
            await refuse(context, to_wire(Status.INTERNAL, f"the response from {leader} is not a valid {expected}"))

    async def _check_leader(self, address: str, timeout_s: float) -> str | None:
        """Return why the node at this address is unusable (frozen, down or in another cluster), or None."""
        transport = OneCluster(self._transport)
        transport.cluster = self._view.cluster
        try:
            await transport.unary(address, SHARDS.path, b"", timeout_s)
        except TransportError as failed:
            return failed.error.message
        return None

    async def _router(self, context: grpc.aio.ServicerContext[Any, Any]) -> Router:
        """Where shards are; refused while the cluster is being formed."""
        router = self._gateway.router
        if router is None:
            await self._refuse(context, self._gateway.refusal or errors.not_ready("the first epoch"))
        return router

    def _header(self) -> ResponseHeader:
        return ResponseHeader(cluster=self._view.cluster, node=self._view.name)

    def _shard(self, shard: Shard, group: Group | None) -> pb.Shard:
        leader = None if group is None else group.leader_node
        addresses = {member.node: member.client_address for member in self._view.members}
        return pb.Shard(
            shard=shard.shard,
            group=shard.group,
            start=shard.start,
            end=shard.end,
            leader_node=leader or "",
            leader_address=addresses.get(leader, "") if leader else "",
            replica_nodes=[] if group is None else sorted(group.members.values()),
        )

    async def _refuse(self, context: grpc.aio.ServicerContext[Any, Any], reply: Reply) -> NoReturn:
        await refuse(context, reply.error)


def _forwarding_error(leader: str, error: Error) -> Error:
    """Return the error for the caller of a forwarded RPC that has failed with `error`."""
    if error.detail.reason or error.detail.surely_not_done:
        return error
    if error.code in (Status.UNAVAILABLE, Status.CANCELLED):  # The caller's own connection is intact.
        return errors.connection_lost(leader, surely_not_done=False).error
    if error.code == Status.FAILED_PRECONDITION:  # Older releases give no reason for a failed transfer.
        return to_wire(Status.FAILED_PRECONDITION, error.message, reason=Reason.DEADLINE)
    return error


def _status(
    group: Group, hosted: HostedGroup | None, check: DigestCheck | None, waits_for: Sequence[str]
) -> pb.ReplicaStatus:
    replica, machine = group.replica, group.machine
    status = pb.ReplicaStatus(
        group=group.id,
        shard=group.shard,
        replica=replica.id,
        role=replica.role,
        leader_node=group.leader_node or "",
        epoch=replica.epoch,
        ballot_round=replica.ballot.round,
        decided_through=replica.decided_through,
        applied_slot=machine.applied_slot,
        checkpoint_slot=machine.applied_slot - machine.unflushed_entries,
        revision=machine.revision,
        state_digest=machine.digest,
        feature_level=machine.level,
        upgrade_waits_for=waits_for,
    )
    if hosted is not None:
        status.keys, status.bytes = hosted.flusher.store.rows, hosted.store_bytes
        status.writes_per_s, status.reads_per_s = round(hosted.load.writes_per_s), round(hosted.load.reads_per_s)
    if check is not None:
        status.verified_slot = check.verified_slot
        for node, mismatch in sorted(check.mismatches.items()):
            status.mismatches.add(node=node, slot=mismatch.slot, outvoted=mismatch.is_outvoted)
    return status
