"""Reports the state of this node and its view of the cluster to the Cluster service, health checks and metrics."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from importlib.metadata import version

from ostraka._protocol.health.reports import groups_named
from ostraka._util.clock import Clock
from ostraka.v1 import cluster_pb2 as pb
from ostraka.v1.common_pb2 import ResponseHeader
from ostraka_server.base.config import Config, Member
from ostraka_server.base.levels import HIGHEST
from ostraka_server.replica.disk.directory.data_directory import cluster_id
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.routing import SHARDS, SYSTEM_GROUP
from ostraka_server.routing.peers.admission.handshake import Handshake
from ostraka_server.routing.peers.connections import Peers
from ostraka_server.routing.peers.links import Links
from ostraka_server.rules.machine.mvcc.stepwise import Steps
from ostraka_server.rules.membership.directory import Contact, State
from ostraka_server.rules.membership.notices import FIRST_NOTICES_S
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.access.source import PolicySource
from ostraka_server.services.hosting.replicas import Replicas
from ostraka_server.services.status.contended_keys import contended_keys
from ostraka_server.services.status.locks import contended_locks
from ostraka_server.services.status.nodes import VoterCount, count_voters, report_nodes
from ostraka_server.services.status.problems import Finding, ProblemMonitor
from ostraka_server.services.status.readiness import (
    Elections,
    Reason,
    replacement_problems,
    replica_problems,
    routing_problems,
    summarize,
    votes_in,
)
from ostraka_server.services.status.serving import Serving
from ostraka_server.wire.membership_pb2 import PlannedSplit

STARTUP_S = 60.0
"""How long after verifying its stores a node waits for shards that only affect it while it is starting."""

POLL_TIMEOUT_S = 1.0

STEP_REPLICAS = 32
"""The number of replicas whose status is collected in one iteration of the event loop. Each takes about 0.3 ms."""

TRANSACTIONS_MAX = 100
"""The number of unfinished transactions that a status report lists. The oldest come first."""


class NodeStatus:
    """A read-only view of the node, which works from the start of the process. Use it only on the event loop.

    It reports three different conditions:

        serving   The cluster is formed, and the replicas are open.
        ready     The node serves, and `problems` finds nothing. /readyz reports this.
        healthy   The node may stay in rotation, even if a shard has failed. gRPC health checks report this.

    The last two are stricter while the node starts. No task tracks the start: `_reasons` and `is_healthy` record its
    milestones when they observe them, in `_has_routes`, `_elections` and `_has_started`. These are never reset.
    """

    def __init__(
        self,
        config: Config,
        peers: Peers,
        links: Links,
        handshake: Handshake,
        samples: Iterable[pb.CallSample],
        clock: Clock,
        serving: Callable[[], Serving | None],
        *,
        roster: Roster,
        access: PolicySource,
        round_trip: Callable[[str], float | None],
    ) -> None:
        """`serving` returns None until the node serves. `round_trip` is `RoundTrips.to`."""
        self.name = config.node
        self.cluster_name = config.cluster
        self.version = version("ostraka")
        self.serving = serving
        self.roster = roster
        self.monitor = ProblemMonitor(config.node, clock)
        self.certificate_expiry: Callable[[], float] = lambda: 0.0
        """Returns the Unix time at which the node's certificate expires, or 0 if it has none."""
        self._access = access
        self._config = config
        self._peers = peers
        self._links = links
        self._round_trip = round_trip
        self._handshake = handshake
        self._samples = samples
        self._clock = clock
        self._started_at = clock.now()
        self._starting_until: float | None = None
        """When the startup period ends, or None until all stores have been verified."""
        self._has_routes = False
        """Whether this node has known a leader of every shard, or has stopped waiting for that."""
        self._has_started = False
        """Whether `is_healthy` has found the node ready, or its startup period over."""
        self._elections: Elections | None = None
        """The elections that do not affect readiness, or None until the replicas have been ready once."""

    @property
    def groups(self) -> Mapping[int, Group]:
        """This node's replicas by group number. There are none before it serves, and they change as shards move."""
        serving = self.serving()
        return {} if serving is None else serving.replicas.groups

    @property
    def poll_timeout_s(self) -> float:
        """How long a report waits for another node. An operator who has slow links has raised the election timeout."""
        return max(POLL_TIMEOUT_S, self._config.paxos.election_timeout_ms / 1000)

    @property
    def header(self) -> ResponseHeader:
        """The header for responses of the Cluster service. Its cluster ID is 0 while the cluster is being formed."""
        members = self._handshake.announcement.members
        return ResponseHeader(cluster=cluster_id(members) if members else 0, node=self.name)

    @property
    def is_removed(self) -> bool:
        """Whether the cluster has removed this node. It then has no contact with the others, and cannot judge them."""
        listed = self.roster.directory.node(self.roster.own.id)
        return listed is not None and listed.state is State.REMOVED

    @property
    def ready(self) -> bool:
        """Whether this node serves, and `problems` finds nothing."""
        return self.serving() is not None and not self._reasons()

    def problems(self) -> list[str]:
        """Return the reasons why a node that serves is not ready, as /readyz lists them."""
        return [str(reason) for reason in self._reasons()]

    def _reasons(self) -> list[Reason]:
        """Return the reasons why a node that serves is not ready.

        Call this regularly, because it also records that the node has known a leader of every shard. From then on, or
        after `STARTUP_S`, the shards of other nodes do not count.
        """
        serving = self.serving()
        if serving is None:
            return []
        if serving.replicas.disk.is_stalled:
            return [Reason("the disk is not completing writes: check the volume and the kernel log")]

        local = serving.replicas.local
        unroutable = []
        if not self._has_routes:
            unroutable = routing_problems(local, self.name) if self._is_starting() else []
            self._has_routes = not unroutable

        own = replica_problems(local, self.name, self._elections)
        # Elections are tolerated only after the replicas have been ready once, because a starting voter that learns of
        # a new epoch has not caught up yet.
        if not own and self._elections is None:
            self._elections = Elections(local, self._clock)

        rejection = self._access.rejection
        stale = [] if rejection is None else [rejection.error.message]
        of_node = *self._links.problems(), *replacement_problems(self.roster), *stale
        return [*own, *unroutable, *map(Reason, of_node)]

    def is_healthy(self) -> bool:
        """Return whether gRPC health checks may report the node as serving.

        Call this regularly once the groups are open. A starting node is healthy only when it is `ready`, so that a
        rolling restart can wait for gRPC health as well as for /readyz. Once it has been ready, or after `STARTUP_S`,
        it is healthy unless it is cut off, because one failed shard must not take every node out of rotation. A node
        is never healthy while its disk hangs, or while its access policy is too stale for it to serve clients.
        """
        serving = self.serving()
        if serving is None or serving.replicas.disk.is_stalled or self._access.rejection is not None:
            return False

        if not self._has_started and self._is_starting() and not self.ready:
            return False
        self._has_started = True
        return not self._is_cut_off()

    def _is_starting(self) -> bool:
        """Return whether the startup period lasts. The first call after the verification starts its `STARTUP_S`."""
        if any(group.is_verifying for group in self.groups.values()):
            return True  # That takes as long as the data requires, so `STARTUP_S` begins afterwards.

        now = self._clock.now()
        if self._starting_until is None:
            self._starting_until = now + STARTUP_S
        return now < self._starting_until

    def _is_cut_off(self) -> bool:
        """Return whether the node lacks links that it needs, unless the only cause is a minority of stopped nodes."""
        if not self._links.problems():
            return False

        # A relay shows that a node which this one cannot reach is running.
        misses_running_node = bool(self._links.relays(None))
        linked_peers = sum(peer.is_linked for peer in self._links.report().peers)
        has_majority = 2 * (1 + linked_peers) > len(self.roster.directory.occupants)
        return misses_running_node or not has_majority

    def findings(self) -> list[Finding]:
        """Return what the event log tracks: the recent problems, and the lasting reasons why the node cannot serve."""
        found = list(self.monitor.latest)
        if self._is_cut_off() and self._links.report().has_joined:
            message = f"{self.name} is cut off from nodes that it needs: {'; '.join(self._links.problems())}."
            found.append(Finding("cut_off", message, f"{self.name} was cut off from nodes that it needs"))
        if self._access.rejection is not None and not self._access.awaits_restore:
            message = f"{self.name} rejects clients, because its access policy may be outdated."
            found.append(Finding("access_policy_stale", message, f"the access policy of {self.name} was not current"))
        for number, group in self.groups.items():
            if group.is_outvoted:
                name = groups_named([number])
                data = f"data of {name} on {self.name}"
                message = f"The {data} has diverged from the majority."
                found.append(Finding("replica_diverged", message, f"the {data} had diverged", instance=name))
        return found

    def votes_in(self, group: int) -> bool:
        """Return whether this node votes in the latest epoch of a group that it knows."""
        serving = self.serving()
        return serving is not None and votes_in(serving.replicas.local, self.name, group)

    @property
    def awaited(self) -> list[str]:
        """The nodes that this node needs before it can serve, each with its address, such as "n2 at db2:7501"."""
        missing = self._handshake.missing
        members = self.members
        reaches_majority = 2 * sum(member.reachable for member in members) > len(members)
        if self.ready or (reaches_majority and not missing):
            return []
        absent = (member for member in members if member.node in missing or not member.reachable)
        return [f"{member.node} at {member.replica_address}" for member in absent]

    @property
    def members(self) -> list[pb.Member]:
        """The admitted nodes with their current addresses, each name once.

        Until the cluster is formed, these are the configured members. There are none while this node is pending, or
        while it has lost `peers.json`, knows only the founders and is not one of them. A removed node omits its own
        name even if a successor has it, which shows a client that the responding node is no member.
        """
        directory = self.roster.directory
        is_forming = not directory.nodes and self._handshake.standing.application is None
        if is_forming:
            return [self._configured_member(member) for member in self._config.members]
        if directory.node(self.roster.own.id) is None:
            return []

        shards = self._shards_by_voter()
        members = []
        for node in directory.occupants.values():
            if node.name == self.name and self.is_removed:
                continue
            member = self._member(node.name, self.roster.contact(node))
            groups = SYSTEM_GROUP, *sorted(shards[node.name])
            member.replicas.extend(pb.MemberReplica(group=group, replica=node.replica_in(group)) for group in groups)
            members.append(member)
        return members

    def _shards_by_voter(self) -> defaultdict[str, list[int]]:
        """Return the groups of the shards in which each node votes. Without a node directory, every node votes."""
        serving = self.serving()
        if serving is None:
            first_shards = [] if self.roster.directory.version else list(SHARDS.keys() - {SYSTEM_GROUP})
            return defaultdict(lambda: list(first_shards))  # Every node gets the same shards.

        table = serving.replicas.local.table
        shards = defaultdict(list)
        for shard in table.layout.shards:
            descriptor = table.descriptor(shard.group)
            if descriptor is not None:
                for node in descriptor.replicas:
                    shards[node].append(shard.group)
        return shards

    def _configured_member(self, member: Member) -> pb.Member:
        configured = Contact(str(member.replica_address), str(member.client_address))
        return self._member(member.node, self.roster.own.contact if member.node == self.name else configured)

    def _member(self, name: str, contact: Contact) -> pb.Member:
        return pb.Member(
            node=name,
            client_address=contact.client_address,
            replica_address=contact.replica_address,
            http_address=contact.http_address,
            zone=contact.zone,
            reachable=self._is_reachable(name),
        )

    def _is_reachable(self, name: str) -> bool:
        return name == self.name or self._peers.is_reachable(name)

    def has_route_to(self, name: str) -> bool:
        """Return whether RPCs reach another node over replica connections, directly or through a relay."""
        is_direct = self._peers.is_reachable(name) and self._peers.hears(name)
        return is_direct or bool(self._links.relays(name))

    @property
    def knows_other_nodes(self) -> bool:
        """Whether this node has served long enough to distinguish a running node from one that is down.

        A running node sends notices every second, so after a start, a node without notices need not be down.
        """
        serving = self.serving()
        if serving is None:
            return False
        view = serving.control.view()
        # A cluster without a node directory has version 0, and no notices are awaited in it.
        has_all_notices = not view.directory.version or len(view.live) == len(view.directory.occupants)
        return has_all_notices or self._clock.now() >= serving.since + FIRST_NOTICES_S

    def nodes(self) -> Steps[pb.NodesResponse]:
        """Return the states of all nodes and the progress of any change. There are no nodes before this one serves."""
        response = pb.NodesResponse(header=self.header)
        serving = self.serving()
        if serving is None:
            return response

        report = yield from report_nodes(serving.control.view(), self.roster.applicants.values(), self._is_reachable)
        response.MergeFrom(report)
        if self.roster.own.id not in self.roster.names:  # A removed node no longer receives notices.
            for name in ("groups", "shards", "moves", "suspended"):
                response.ClearField(name)
        return response

    def links(self) -> list[pb.LinkStatus]:
        """Return the state, the round trip and the backlog of the link to each other node."""
        linked = {peer.node for peer in self._links.report().peers if peer.is_linked}
        links = []
        for node, unsent_bytes in self._peers.unsent_bytes.items():
            link = pb.LinkStatus(node=node, up=node in linked, unsent_bytes=unsent_bytes)
            seconds = self._round_trip(node) if link.up else None
            if seconds is not None:
                link.round_trip_ms = max(0.001, round(1000 * seconds, 3))  # 0 would mean that it is unknown.
            links.append(link)
        return links

    def voter_counts(self) -> Mapping[int, VoterCount]:
        """Return the numbers of all voters and of the reachable voters, by group."""
        serving = self.serving()
        return {} if serving is None else count_voters(serving.control.view(), self._is_reachable)

    def shards(self) -> pb.ShardsResponse:
        """Return the shard layout and the leaders that this node knows. There are no shards before it serves."""
        response = pb.ShardsResponse(header=self.header)
        serving = self.serving()
        if serving is None:
            return response

        table = serving.replicas.local.table
        addresses = self.roster.client_addresses
        response.layout = table.layout.number
        for listed in table.layout.shards:
            shard = response.shards.add(shard=listed.shard, group=listed.group, start=listed.start, end=listed.end)
            descriptor = table.descriptor(listed.group)
            if descriptor is not None:
                shard.leader_node = descriptor.leader or ""
                shard.leader_address = addresses.get(shard.leader_node, "")
                shard.replica_nodes.extend(descriptor.replicas)
            shard.feature_level = serving.replicas.local.feature_level(listed.group)
        return response

    def report_in_steps(self, *, with_samples: bool = False, with_keys: bool = False) -> Steps[pb.StatusResponse]:
        """Return the status of this node and of each of its replicas, with a pause after every `STEP_REPLICAS`.

        `with_samples` adds the recent request rates and the contended locks, and `with_keys` the contended keys.
        """
        now = self._clock.now()
        reasons = self._reasons()
        response = pb.StatusResponse(
            header=self.header,
            cluster_name=self.cluster_name,
            version=self.version,
            uptime_ms=int((now - self._started_at) * 1000),
            ready=self.serving() is not None and not reasons,
            unready_reasons=summarize(reasons),
            feature_level=HIGHEST,
            samples=self._samples if with_samples else (),
            problems=[
                pb.Problem(kind=finding.kind, warning=finding.warning, message=finding.message)
                for finding in self.monitor.current()
            ],
            certificate_expires_ms=max(0, int(1000 * self.certificate_expiry())),
            trusts_any_name=self._config.tls.cert is not None and not self._config.tls.node_names,
            links=self.links(),
        )
        serving = self.serving()
        if serving is None:
            return response

        response.problems.extend(self._work_in_progress(serving))
        for count, number in enumerate(sorted(self.groups), 1):
            group = self.groups.get(number)  # A replica may have been deleted during a pause.
            if group is not None and number in serving.replicas.hosted:
                status = _replica_status(serving, group, self.votes_in(number))
                if number != SYSTEM_GROUP and self._access.awaits_restore:  # The restore may not have closed it yet.
                    status.restoring = status.restoring or "a backup"
                response.replicas.append(status)
            if count % STEP_REPLICAS == 0:
                yield

        if with_samples:
            response.locks.extend(contended_locks(group for group in self.groups.values() if group.leads))
        if with_keys:
            response.contended_keys.extend(contended_keys(self.groups.values(), self._clock.now()))
        response.declines_shards = serving.control.balancer.declines_shards

        for transaction in serving.transactions.unfinished(TRANSACTIONS_MAX):
            response.transactions.add(
                id=transaction.id,
                shard=transaction.shard,
                anchor=transaction.anchor,
                committed=transaction.is_committed,
                age_ms=int(transaction.age_s * 1000),
                shards=transaction.shards,
            )
        return response

    def _work_in_progress(self, serving: Serving) -> Iterator[pb.Problem]:
        """Yield the verification after a start and the copy for a split.

        Both are normal, so they are not findings of the monitor, which would raise alerts and events.
        """
        verifying = sorted(number for number, group in self.groups.items() if group.is_verifying)
        if verifying:
            message = f"{self.name} is verifying its data of {groups_named(verifying)} after a start. Wait for it."
            yield pb.Problem(kind="verifying", message=message)

        splitting = _copying_for_split(serving.replicas)
        if splitting:
            message = (
                f"{self.name} is copying data for a split of {groups_named(splitting)}, which takes disk space and "
                "can slow down writes. Wait for it."
            )
            yield pb.Problem(kind="splitting", warning=True, message=message)


def _copying_for_split(replicas: Replicas) -> list[int]:
    """Return the large shards whose keys this node is copying for a split, before or after its proposal."""
    unfinished = {plan.group for plan in replicas.splits.planned() if plan.copy == PlannedSplit.COPYING}
    found = []
    for number, hosted in replicas.hosted.items():
        child = hosted.splits.prepared_child
        is_preparing = number in unfinished and child is not None and not child.is_abandoned
        # After the proposal, the store is frozen while it is copied. Only a large shard would prepare its child.
        if is_preparing or (hosted.group.applier.is_store_frozen and hosted.splits.should_prepare_child):
            found.append(number)
    return found


def _replica_status(serving: Serving, group: Group, votes: bool) -> pb.ReplicaStatus:
    replica = group.replica
    machine = group.machine
    hosted = serving.replicas.hosted[group.id]
    check = serving.replicas.digest_checks[group.id]
    status = pb.ReplicaStatus(
        group=group.id,
        shard=group.shard,
        replica=replica.id,
        role=replica.role if votes else "learner",
        leader_node=group.leader_node or "",
        epoch=replica.epoch,
        ballot_round=replica.ballot.round,
        decided_through=replica.decided_through,
        applied_slot=machine.applied_slot,
        checkpoint_slot=machine.applied_slot - machine.unflushed_entries,
        revision=machine.revision,
        state_digest=machine.digest,
        feature_level=machine.level,
        upgrade_waits_for=serving.control.upgrade.waits_for(group),
        keys=hosted.flusher.store.rows,
        recounting=group.has_state and (group.applier.borrows_store or hosted.reclaimer.has_foreign_keys),
        bytes=hosted.store_bytes,
        history_bytes=hosted.history_bytes,
        writes_per_s=round(hosted.load.writes_per_s),
        reads_per_s=round(hosted.load.reads_per_s),
        locks_held=machine.lessor.locks.held,
        lock_waiters=machine.lessor.locks.waiting,
        restoring=machine.restore.unfinished,
        verified_slot=check.verified_slot,
        split_waits_for=serving.control.splitter.waits_for(group.id),
    )

    # The last leader is known for one election timeout, so that `ostraka health` can tolerate a planned change.
    # Routing, readiness and the metrics do not use this field.
    if votes and not status.leader_node and group.last_leader is not None:
        status.last_leader_node = group.names.get(group.last_leader, "")
    for node, mismatch in sorted(check.all_mismatches.items()):
        status.mismatches.add(node=node, slot=mismatch.slot, outvoted=mismatch.is_outvoted)
    return status
