"""Detects replicas whose state has diverged, by comparing state digests at equal slots.

The leader picks a slot that no replica has passed yet. Each replica records its digest when it has applied that slot,
and sends it to all nodes. Every node compares the digests, so the result does not depend on which node leads.

Rule 1: only digests of the same group at the same slot are compared.
Rule 2: a replica is judged by its most recent digest. The result stands until it sends another, even if it is down.
Rule 3: if a majority of the voters has the same digest, exactly the replicas with another digest have diverged. A
learner or an unconfirmed copy is judged but not counted, because it may have the state of a replica that has diverged.
Rule 4: if digests differ and none has a majority, the mismatch is reported for all of them, except if the replicas that
differ are already known to have diverged.

Digests cover the effects of entries. The stored rows are compared by `consistency/`, which also repairs replicas.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from ostraka.v1.check_pb2 import ComparedReplica
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.row_check import RowCheck, majority_value

ROUNDS_MAX = 8
"""The number of state digest comparisons that are kept open for replicas that lag."""

MAJORITY_WAIT_S = 5.0
"""If state digests differ without a majority, how long to wait for those of other replicas before reporting it."""

log = logging.getLogger("ostraka.group")


class Mismatch(NamedTuple):
    """A replica's state digest differed from that of other replicas."""

    slot: int
    is_outvoted: bool
    """True if a majority agrees on another digest. False if no digest has a majority."""


@dataclass(slots=True)
class _Round:
    """The state digests at one slot, by node."""

    digests: dict[str, bytes] = field(default_factory=dict)
    copies: set[str] = field(default_factory=set)
    """The nodes whose replicas were unconfirmed copies when they sent their digests."""
    changed_at: float = 0.0


class DigestCheck:
    """Compares the state digests of one group's replicas, and combines the results with those of their rows.

    It never wakes the group and never reads its store.
    """

    def __init__(self, group: Group, is_copy: Callable[[str], bool] = lambda node: False) -> None:
        """Create the check of one group. `is_copy` returns whether a node's replica is an unconfirmed copy."""
        self._group = group
        self._is_copy = is_copy
        self.node = group.names[group.replica.id]
        """The name of this node."""
        self._rounds: dict[int, _Round] = {}
        self._unjudged: dict[str, int] = {}
        """The slot of each node's most recent digest, until that digest has been compared with a majority."""
        self.mismatches: dict[str, Mismatch] = {}
        """The replicas whose state digests differ from those of the others, by node."""
        self._matching_nodes: set[str] = set()
        """The nodes whose digests have matched the majority since a mismatch was last found."""
        self.verified_slot = 0
        """The last slot at which this replica's state digest matched that of a majority."""
        self.outvoted_before_restart = False
        """Whether this replica's digest was outvoted before the node restarted, and has not matched since."""
        self.rows = RowCheck(group.id)

        # `consistency/` maintains the following fields for the notices, the metrics and the event log.
        self.repair = ComparedReplica.AUTOMATIC
        """What this node does if its replica has diverged."""
        self.repairs = 0
        """How often this replica was rebuilt because it had diverged, since the process started."""
        self.repaired_at_ms = 0
        """The Unix time of the last such repair, or 0."""

    @property
    def all_mismatches(self) -> dict[str, Mismatch]:
        """The replicas whose state digests or rows differ from those of the others, by node."""
        merged = dict(self.mismatches)
        for node, by_rows in self.rows.mismatches.items():
            if node not in merged or (by_rows.is_outvoted and not merged[node].is_outvoted):
                merged[node] = Mismatch(by_rows.slot, by_rows.is_outvoted)
        return merged

    @property
    def outvoted(self) -> set[str]:
        """The nodes whose replicas a majority of the voters contradicts."""
        return {node for node, mismatch in self.all_mismatches.items() if mismatch.is_outvoted}

    @property
    def is_outvoted_by_digest(self) -> bool:
        """Whether a majority contradicted this replica's state digest the last time that there was one."""
        return self.outvoted_before_restart or (self.node in self.mismatches and self.mismatches[self.node].is_outvoted)

    @property
    def is_outvoted(self) -> bool:
        """Whether this replica is known to have diverged."""
        return self.outvoted_before_restart or self.node in self.outvoted

    @property
    def disputed(self) -> set[str]:
        """The nodes whose replicas differ from others, while no majority shows which of them are correct."""
        return self.all_mismatches.keys() - self.outvoted

    def may_have_copied_divergence(self, node: str) -> bool:
        """Return whether a replica is outvoted, and `node` has not been compared where that replica differs."""
        by_digest = any(mismatch.is_outvoted for mismatch in self.mismatches.values())
        by_rows = any(mismatch.is_outvoted for mismatch in self.rows.mismatches.values())
        return (by_digest and node not in self._matching_nodes) or (by_rows and node not in self.rows.matching_nodes)

    def forget_own(self) -> None:
        """Forget everything that is known about this replica's state, because a snapshot has replaced it."""
        self.outvoted_before_restart = False
        for by_node in (self.mismatches, self._unjudged, self.rows.mismatches):
            by_node.pop(self.node, None)
        self._group.applier.take_digests()  # They describe the replaced state, so they must not be sent.

    @property
    def nodes(self) -> list[str]:
        """The nodes that have a replica of the group."""
        replica = self._group.replica
        names = self._group.names
        return sorted(names[member] for member in (replica.id, *replica.peers) if member in names)

    def start_round(self) -> int | None:
        """If this replica leads, request its own state digest at the last proposed slot and return that slot."""
        leadership = self._group.replica.leadership
        if leadership is None or not leadership.serving:
            return None
        slot = leadership.next_slot - 1
        self.request(slot)
        return slot

    def request(self, slot: int) -> None:
        """Record this replica's state digest at `slot`, unless the replica has already passed that slot."""
        self._group.applier.request_digest(slot, kept_max=ROUNDS_MAX)

    def compare_own(self, now: float) -> list[tuple[int, bytes]]:
        """Compare the digests that this replica has recorded since the last call with those of the other replicas.

        Return their slots and digests, which the caller must send to all nodes.
        """
        recorded = self._group.applier.take_digests()
        for slot, digest in recorded:
            self.add(self.node, slot, digest, now)
        return recorded

    def add(self, node: str, slot: int, digest: bytes, now: float) -> None:
        """Record the state digest of a node's replica, and compare it with the others at its slot."""
        round_ = self._rounds.setdefault(slot, _Round())
        if round_.digests.get(node) != digest:
            round_.digests[node] = digest
            round_.changed_at = now
        if self._is_copy(node):
            round_.copies.add(node)
        self._unjudged[node] = slot
        if len(self._rounds) > ROUNDS_MAX:
            del self._rounds[min(self._rounds)]
        self.compare(now)  # Otherwise the node's next digest could replace this one before it has been judged.

    def compare(self, now: float) -> None:
        """Update `mismatches`. Call this periodically too, because a mismatch without a majority is reported late."""
        tracked = self.mismatches.keys() | self._unjudged.keys()
        if tracked:
            for removed in tracked.difference(self.nodes):
                self.mismatches.pop(removed, None)
                self._unjudged.pop(removed, None)

        for node, slot in tuple(self._unjudged.items()):
            round_ = self._rounds.get(slot)
            if round_ is None or self._judge(node, slot, round_, now):
                del self._unjudged[node]
        self.update_group()

    def update_group(self) -> None:
        """Copy `is_outvoted` to the group, where each read can check it cheaply. Call this after a new finding."""
        self._group.set_outvoted(self.is_outvoted)

    def _judge(self, node: str, slot: int, round_: _Round, now: float) -> bool:
        """Compare one replica's state digest with the others, and return whether there was a majority."""
        digests = round_.digests
        group = self._group
        voters = [group.names.get(replica) for replica in group.voters]
        agreed = majority_value(digests, voters, round_.copies)
        if agreed is not None:
            if digests[node] == agreed:
                self._record_match(node, slot)
            else:
                self._record_mismatch(node, Mismatch(slot, is_outvoted=True))
            return True

        # Without a majority, a difference is reported late, and only if no known divergence explains it.
        outvoted = {other for other, mismatch in self.mismatches.items() if mismatch.is_outvoted}
        unexplained = {digest for other, digest in digests.items() if other not in outvoted}
        if node not in outvoted and len(unexplained) > 1 and now >= round_.changed_at + MAJORITY_WAIT_S:
            self._record_mismatch(node, Mismatch(slot, is_outvoted=False))
        return False

    def _record_mismatch(self, node: str, mismatch: Mismatch) -> None:
        known = self.mismatches.get(node)
        if known is None or known.is_outvoted != mismatch.is_outvoted:
            self.mismatches[node] = mismatch
            self._matching_nodes.clear()
            if mismatch.is_outvoted:
                why = (
                    "its state digest differs from that of the majority: "
                    "see `ostraka docs runbook#OstrakaReplicaDiverged`"
                )
            else:
                why = (
                    "the state digests differ and no majority agrees, so it is unknown which replica is correct: "
                    "start any node that is down, and see `ostraka docs runbook#OstrakaReplicaDiverged`"
                )
            log.error("replica diverged", extra=fields(group=self._group.id, node=node, slot=mismatch.slot, why=why))

    def _record_match(self, node: str, slot: int) -> None:
        self._matching_nodes.add(node)
        if node == self.node:
            self.verified_slot = slot
            self.outvoted_before_restart = False
        if self.mismatches.pop(node, None) is not None:
            log.info(
                "replica's state digest matches the majority again",
                extra=fields(group=self._group.id, node=node, slot=slot),
            )
