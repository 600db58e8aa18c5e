"""Derives the plan of a recovery from the reports of the survivors. Nothing here performs I/O.

A recovery rebuilds the groups whose quorum is permanently lost. The plan gives each the first possible source:

    COPY     A survivor has the group's state.
    PARENT   The copy of another rebuilt shard has missed the split that created this one, and so still has its keys.
    EMPTY    The group starts again without data.

The lost nodes may have used epochs, revisions, fencing tokens and shard numbers that no survivor has seen, so a
recovery skips ahead in these numbers.

`make_plan` returns the plan for the operator to confirm. `confirmed_directory` records it in the node directory, and
`finished_directory` marks it as complete. In between, `can_continue` says whether an interrupted plan can be resumed.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from hashlib import blake2b
from typing import NamedTuple

from google.protobuf.message import DecodeError

from ostraka.v1.recovery_pb2 import GroupRecovery, InspectedReplica, InspectResponse, KnownShard, RecoveryPlan
from ostraka_server.replica.disk.log import MAX_GROUPS
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.rules.membership.directory import LINEAGE_SHIFT, RECOVERIES_SHIFT, Directory, NodeRecord, State
from ostraka_server.rules.paxos.quorum import majority

EPOCH_JUMP = 1000
"""The number of epochs that a recovery skips, so that its ballots exceed all lost ones.

The anchor of a cross-shard transaction therefore aborts every attempt for which it has no commit record.
"""

REVISION_JUMP = 1 << 32
"""The number of revisions that a recovery skips, so that no lost revision or fencing token is used again."""

EXACT_TOKENS = 1 << 53
"""Fencing tokens below this number are exact as floating-point numbers."""

SHARD_NUMBER_JUMP = 16
"""The number of unreserved shard numbers that a recovery of the system group skips."""


class SurvivingReplica(NamedTuple):
    """The replica or tombstone that a survivor has of a group."""

    node: NodeRecord
    replica: InspectedReplica


class Inventory:
    """The combined reports of the survivors about the cluster."""

    def __init__(self, directory: Directory, reports: Mapping[NodeRecord, InspectResponse]) -> None:
        """Combine the report of every survivor. All other admitted nodes of `directory` are lost."""
        self.directory = directory
        self.survivors = sorted(reports, key=lambda node: node.name)
        self.lost = [node for node in directory.admitted if node not in reports]
        self.highest_shard = max(report.highest_shard for report in reports.values())
        known = {shard.shard: shard for node in self.survivors for shard in reports[node].shards}
        self.shards = sorted(known.values(), key=lambda shard: shard.start)
        self.groups = sorted({SYSTEM_GROUP, *known})
        self.by_group: defaultdict[int, list[SurvivingReplica]] = defaultdict(list)
        """The replicas and tombstones of the survivors, by group."""
        for node in self.survivors:
            for replica in reports[node].replicas:
                self.by_group[replica.group].append(SurvivingReplica(node, replica))

    def replicas(self) -> Iterator[InspectedReplica]:
        """Yield every replica and tombstone of every survivor."""
        return (replica for surviving in self.by_group.values() for _, replica in surviving)

    def best_copy(self, group: int) -> SurvivingReplica | None:
        """Return the survivor that has the group's state and the longest decided prefix, or None."""
        copies = (copy for copy in self.by_group[group] if copy.replica.has_state)
        return max(copies, key=lambda copy: (copy.replica.decided_slot, copy.replica.epoch), default=None)

    def copy_to_keep(self, group: int) -> SurvivingReplica | None:
        """Return the copy from which a group continues, or None.

        This is the best copy, unless that has diverged and an undiverged copy can catch up from its log. Rows cannot be
        compared without a quorum, so the other survivors keep the stores that the recovery replaces.
        """
        best = self.best_copy(group)
        if best is None or not best.replica.diverged:
            return best
        undiverged = (copy for copy in self.by_group[group] if copy.replica.has_state and not copy.replica.diverged)
        able_to_catch_up = (copy for copy in undiverged if copy.replica.decided_slot >= best.replica.truncated_slot)
        return max(able_to_catch_up, key=lambda copy: copy.replica.decided_slot, default=best)

    def has_quorum(self, group: int) -> bool:
        """Return whether a majority of the latest epoch's voters has survived, and can get the state of that epoch."""
        surviving = self.by_group[group]
        best = self.best_copy(group)
        if best is None or any(replica.promised_epoch > best.replica.epoch for _, replica in surviving):
            return False
        voters = best.replica.voters
        voting = [node for node, replica in surviving if replica.is_open and node.replica_in(group) in voters]
        return len(voting) >= majority(len(voters))

    def obstacle(self) -> str:
        """Describe a replica whose state is unknown, or is changing although its group has no quorum, or return ""."""
        for group in self.groups:
            for node, replica in self.by_group[group]:
                if replica.is_busy and not replica.has_state:
                    return f"node {node.name} is still verifying its store of shard {group}"
            if self.has_quorum(group):
                continue
            for node, replica in self.by_group[group]:
                if replica.leads:
                    return f"node {node.name} has not noticed yet that shard {group} has no quorum"
                if replica.is_busy:
                    return f"node {node.name} is still applying or copying the data of shard {group}"
        return ""

    def may_change(self) -> bool:
        """Return whether a group that has kept a majority of its voters has no leader yet.

        Its election may apply a split or a seal, and so change which groups have a quorum.
        """
        for group in self.groups:
            best = self.best_copy(group)
            if best is None:
                continue
            voters = best.replica.voters
            surviving_voters = [node for node in self.survivors if node.replica_in(group) in voters]
            has_leader = any(replica.serving for _, replica in self.by_group[group])
            if len(surviving_voters) >= majority(len(voters)) and not has_leader:
                return True
        return False


def recorded_plan(directory: Directory) -> RecoveryPlan:
    """Return the latest confirmed plan. Its ID is empty if there is none."""
    try:
        return RecoveryPlan.FromString(directory.recovery)
    except DecodeError:
        return RecoveryPlan()


def can_continue(plan: RecoveryPlan, inventory: Inventory) -> bool:
    """Return whether a confirmed plan still has all the nodes and all the copies that it relies on."""
    if not plan.id or plan.finished or inventory.lost:
        return False
    for planned in plan.groups:
        on_chosen_node = (replica for node, replica in inventory.by_group[planned.shard] if node.name == planned.node)
        replica = next(on_chosen_node, InspectedReplica())
        has_been_rebuilt = replica.promised_epoch > plan.epoch
        needs_state = planned.source == GroupRecovery.COPY or has_been_rebuilt
        if needs_state and not replica.has_state and not inventory.has_quorum(planned.shard):
            return False
    return True


def make_plan(inventory: Inventory) -> RecoveryPlan:
    """Return the plan for the groups that have no quorum. It has no groups if all of them have one."""
    previous = recorded_plan(inventory.directory)
    replicas = list(inventory.replicas())

    # A later plan starts from the numbers of an earlier one, even if no survivor has reached them.
    highest_epoch = max(previous.epoch, 0, *(replica.promised_epoch for replica in replicas))
    # One revision serves all groups, because one that is created again or restarts empty has none of its own.
    highest_revision = max(previous.revision, 1, *(replica.revision for replica in replicas))
    tokens = (replica.token_offset + highest_revision for replica in replicas)
    highest_token = max(previous.token_floor, highest_revision, *tokens)
    jump = _revision_jump(highest_token)

    plan = RecoveryPlan(
        lost=sorted(node.name for node in inventory.lost),
        survivors=[node.name for node in inventory.survivors],
        groups=_plan_groups(inventory),
    )

    # The operator confirms the ID, so it changes whenever the nodes or the plan for any group do.
    identity = inventory.directory.recoveries, [node.id for node in inventory.directory.admitted]
    hashed = repr(identity).encode() + plan.SerializeToString(deterministic=True)
    plan.id = blake2b(hashed, digest_size=5).hexdigest()

    # These numbers are set after the ID, because they also depend on groups that are still serving requests.
    plan.revision = highest_revision + jump
    plan.revision_jump = jump
    plan.token_floor = highest_token + jump
    plan.epoch = highest_epoch + EPOCH_JUMP
    return plan


def confirmed_directory(inventory: Inventory, plan: RecoveryPlan) -> Directory:
    """Return the directory that starts a plan. It removes the lost nodes, and cancels the changes in progress."""
    directory = inventory.directory
    data = plan.SerializeToString(deterministic=True)

    version = _version_after_recovery(directory, data)

    # A lost split has used a number that was reserved for it. Without a quorum, the reservations may be lost too.
    retired = max(directory.retired_shards, inventory.highest_shard, *inventory.groups)
    if any(group.shard == SYSTEM_GROUP for group in plan.groups):
        retired += min(SHARD_NUMBER_JUMP, (MAX_GROUPS - retired) // 2)

    leaving = (node for node in inventory.survivors if node.state is State.LEAVING)
    removed = [replace(node, state=State.REMOVED) for node in inventory.lost]
    reactivated = [replace(node, state=State.ACTIVE, successor=0) for node in leaving]
    started = replace(directory, version=version, recovery=data, retired_shards=retired, requested_moves=())
    return started.with_nodes(*removed, *reactivated)


def finished_directory(directory: Directory) -> Directory:
    """Return the next directory, with the plan marked as finished and without its keys. Every Hello carries it."""
    plan = recorded_plan(directory)
    plan.finished = True
    for group in plan.groups:
        group.start = b""
        group.end = b""
        del group.missed_splits[:]
    finished = replace(directory, recovery=plan.SerializeToString())
    return finished.with_nodes()  # Without records, this only increments the version.


def _revision_jump(highest_token: int) -> int:
    """Return the number of revisions to skip. Fencing tokens skip the same number."""
    if highest_token >= EXACT_TOKENS:
        return REVISION_JUMP
    # Tokens that are still exact as floating-point numbers must stay so. Half of the rest is left for later ones.
    return min(REVISION_JUMP, (EXACT_TOKENS - highest_token) // 2)


def _version_after_recovery(directory: Directory, encoded_plan: bytes) -> int:
    """Return a directory version that exceeds all lost ones, because its highest bits count the recoveries.

    A lost node that returns therefore adopts the directory, finds itself removed, and stops.
    """
    # The next bits are a hash, which orders two plans that are confirmed on different nodes at the same time.
    lineage_bits = RECOVERIES_SHIFT - LINEAGE_SHIFT
    lineage = int.from_bytes(blake2b(encoded_plan, digest_size=4).digest()) % (1 << lineage_bits)
    return ((directory.recoveries + 1) << RECOVERIES_SHIFT) + (lineage << LINEAGE_SHIFT)


def _plan_groups(inventory: Inventory) -> list[GroupRecovery]:
    """Choose the source of each group that has no quorum: its own copy, that of an ancestor, or nothing."""
    without_quorum = [group for group in inventory.groups if not inventory.has_quorum(group)]
    copies = {}
    for group in without_quorum:
        copy = inventory.copy_to_keep(group)
        if copy is not None:
            copies[group] = copy

    planned = {group: _from_copy(inventory, group, copy) for group, copy in copies.items()}

    # Each shard ends where the next one starts, and the last one has no end.
    ends = [*(shard.start for shard in inventory.shards[1:]), b""]
    for shard, end in zip(inventory.shards, ends, strict=True):
        if shard.shard in without_quorum and shard.shard not in copies:
            planned[shard.shard] = _without_copy(inventory, shard, end, copies.values())
    if SYSTEM_GROUP in without_quorum and SYSTEM_GROUP not in copies:
        planned[SYSTEM_GROUP] = _without_copy(inventory, KnownShard(shard=SYSTEM_GROUP), end=b"", copies=())
    return [planned[group] for group in without_quorum]


def _from_copy(inventory: Inventory, group: int, copy: SurvivingReplica) -> GroupRecovery:
    return GroupRecovery(
        shard=group,
        node=copy.node.name,
        revision=copy.replica.revision,
        written_at_ms=copy.replica.written_at_ms,
        after_slot=copy.replica.decided_slot,
        last_slot=_last_slot(inventory.by_group[group]),
        missed_splits=[shard for shard in reversed(inventory.shards) if _has_missed(copy.replica, shard)],
    )


def _without_copy(
    inventory: Inventory, shard: KnownShard, end: bytes, copies: Collection[SurvivingReplica]
) -> GroupRecovery:
    """Plan a group from the closest ancestor that still holds its keys, or else as an empty group."""
    surviving = inventory.by_group[shard.shard]
    # The group's first state must belong to some slot, so at least slot 1 is skipped.
    after_slot = max([1, *(replica.truncated_slot for _, replica in surviving)])
    planned = GroupRecovery(shard=shard.shard, after_slot=after_slot, last_slot=max(after_slot, _last_slot(surviving)))

    ancestors = [copy for copy in copies if _has_missed(copy.replica, shard)]
    if ancestors:
        node, parent = max(ancestors, key=lambda copy: copy.replica.start)
        planned.source = GroupRecovery.PARENT
        planned.node = node.name
        planned.parent = parent.group
        planned.revision = parent.revision
        planned.written_at_ms = parent.written_at_ms
    else:
        planned.source = GroupRecovery.EMPTY
        planned.node = inventory.survivors[0].name
        planned.start = shard.start
        planned.end = end
    return planned


def _has_missed(copy: InspectedReplica, shard: KnownShard) -> bool:
    """Return whether a copy has missed the split that created `shard`, because it still holds its first key."""
    return copy.group != SYSTEM_GROUP and copy.start < shard.start and (not copy.end or shard.start < copy.end)


def _last_slot(surviving: Sequence[SurvivingReplica]) -> int:
    return max((replica.last_slot for _, replica in surviving), default=0)
