"""Determines whether a simulated cluster has a healthy majority, and which clients can reach it.

A majority is healthy if its nodes run at full speed with complete data and reach each other, and if every other node is
down, frozen, or cut off from all of them in at least one direction. One link within the majority may be down, in one or
both directions, if a third voter can relay and the nodes have had `DETECTION_S` to notice. There is no healthy majority
during a gray failure, such as a slow node or a lossy network, because no short bound on latency holds then.

The majority includes a quorum of every set of voters that a group needs. Its other nodes, such as learners and pending
nodes, need not have any data.

The result comes from the state of the simulator, not from the product's own failure detectors.
"""

from collections.abc import Hashable, Sequence, Set
from dataclasses import dataclass, field
from itertools import combinations, permutations
from math import inf
from typing import TYPE_CHECKING

from ostraka_server.rules.membership.directory import NodeId
from ostraka_server.services.hosting.disk_monitor import CHECK_INTERVAL_S
from tests.simulation.faults import Fault
from tests.simulation.network import Conditions
from tests.simulation.recorder import Link
from tests.simulation.stack.simulator.disk import PLENTY
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.storage import WORK_S
from tests.simulation.stack.simulator.tcp import RETRANSMISSION_S

if TYPE_CHECKING:
    from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient

VISIBLE = frozenset({
    Fault.LOSS, Fault.FLICKER, Fault.DELAY, Fault.REORDER, Fault.DUPLICATE, Fault.REPLAY, Fault.PARTITION,
    Fault.ASYMMETRIC, Fault.RING, Fault.CLOG, Fault.BANDWIDTH, Fault.CRASH, Fault.CRASH_ALL, Fault.CRASH_AT_BOUNDARY,
    Fault.PAUSE, Fault.SLOW_NODE, Fault.POWER_LOSS, Fault.TORN_WRITE, Fault.DECAY, Fault.STORE_DECAY, Fault.STRAY_WRITE,
    Fault.TRUNCATION, Fault.IO_ERROR, Fault.DISK_FULL, Fault.SLOW_SYNC, Fault.WIPED_DISK, Fault.STALE_DISK, Fault.JUMP,
    Fault.DRIFT, Fault.STROBE, Fault.SUSPEND, Fault.TRANSFER, Fault.LOST_STORE, Fault.SHORT_LOG, Fault.SPLIT,
    Fault.OLDER_RELEASE, Fault.CLIENT_CRASH, Fault.MALFORMED, Fault.SLUGGISH, Fault.BARE_QUORUM, Fault.MEMBERSHIP,
    Fault.MOVE, Fault.DRAIN, Fault.RESET, Fault.SILENT_CRASH, Fault.REPLACED_LEADER, Fault.SLOW_COPY,
})  # fmt: skip
"""The fault classes that `Health` takes into account. Tiny limits are not among them: they make requests queue."""

DETECTION_S = 5.5
"""The time to notice a broken link and to abandon the requests on it. A silent link is noticed within 4.5 seconds."""
FULL_SPEED_S = 0.0001
"""A process runs at full speed if an event costs it at most this much CPU time on average."""
BACKLOG_S = 0.01
"""A process that was slow has recovered once its queue of events is shorter than this."""
LONGEST_WORK = 8
"""A disk operation rarely takes longer than this multiple of its mean duration."""


@dataclass(frozen=True, slots=True)
class Majority:
    """A healthy majority. Two samples are equal if none of its nodes was disturbed between them."""

    nodes: tuple[Host, ...]
    incarnations: tuple[Hashable, ...]
    broken_links: frozenset[Link]
    """The blocked directions of the one link that may be down."""
    voters: tuple[Host, ...] = field(compare=False)
    """The nodes among `nodes` that vote in some group. A seal changes them, but does not count as a disturbance."""


class Health:
    """Samples the health of one cluster. Call `majority` more often than the shortest fault lasts."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lines, self._frames = cluster.wires.lines, cluster.wires.frames
        self._gray_until = 0.0
        self._latest: Majority | None = None
        self._latest_since = 0.0

    def majority(self) -> Majority | None:
        """Return the healthy majority, or None if there is none."""
        if (majority := self._find_majority()) != self._latest:
            self._latest, self._latest_since = majority, self._cluster.now
        is_undetected = majority and majority.broken_links and self._cluster.now < self._latest_since + DETECTION_S
        return None if is_undetected else majority

    def _find_majority(self) -> Majority | None:
        nodes = self._cluster.nodes
        running = [node for node in nodes if node.process is not None and not node.process.paused]
        self._gray_until = max(self._gray_until, self._network_recovers_at(), *map(self._recovers_at, running), 0.0)
        if self._cluster.now <= self._gray_until:
            return None
        needed = self._cluster.watch.membership.needed_voters
        voters = frozenset().union(*needed)
        for size in range(len(running), max(map(len, needed)) // 2, -1):
            for members in combinations(running, size):
                ids = {node.id for node in members}
                if any(2 * len(each & ids) <= len(each) for each in needed):
                    continue
                broken = frozenset(filter(self._lines.blocked, permutations([node.number for node in members], 2)))
                ends = {node.id for node in members if any(node.number in link for link in broken)}
                can_relay = len(ends) == 2 and all(len(each & ids) > 2 for each in (voters, *needed) if ends <= each)
                others = [node for node in running if node not in members]
                if (not broken or can_relay) and self._is_healthy(members, others, voters):
                    incarnations = tuple((node.process, node.process.disturbed) for node in members)
                    return Majority(members, incarnations, broken, tuple(n for n in members if n.id in voters))
        return None

    def reaches(self, client: SimulatedClient, majority: Majority) -> bool:
        """Return whether the client runs and reads responses, knows a node of the majority, and reaches them all."""
        process = client.process
        if not process.alive or process.paused or not client.wire.is_reading:
            return False
        return client.knows_any(majority.voters) and not any(
            self._lines.blocked((client.number, node.number)) or self._lines.blocked((node.number, client.number))
            for node in majority.nodes
        )

    def has_leaders(self, majority: Majority) -> bool:
        """Return whether a node of the majority serves as the leader of each shard."""
        return all(any(node.leads_group(number) for node in majority.nodes) for number in self._cluster.watch.groups)

    def _is_healthy(self, members: Sequence[Host], others: Sequence[Host], voters: Set[NodeId]) -> bool:
        blocked = self._lines.blocked
        return all(
            all(blocked((other.number, node.number)) for node in members)
            or all(blocked((node.number, other.number)) for node in members)
            for other in others
        ) and all(self._is_intact(node) for node in members if node.id in voters)

    def _is_intact(self, node: Host) -> bool:
        return node.can_vote and node.up.gateway.rejection is None and node.label not in self._cluster.watch.distrusted

    def _network_recovers_at(self) -> float:
        """Return the time by which every message that a gray failure has delayed so far will have arrived."""
        lines, frames, now = self._lines, self._frames, self._cluster.now
        links = permutations([node.number for node in self._cluster.nodes], 2)
        ends = [frames.late_until, *map(lines.clogged_until, links), *frames._flickers_until.values()]
        if lines.conditions != Conditions(straggle_s=lines.conditions.straggle_s):
            straggle_s = lines.conditions.straggle_s if lines.conditions.straggle else 0.0
            ends.append(now + RETRANSMISSION_S[1] + straggle_s)
        if lines.bandwidth < inf or lines._garbled or frames.unheard:
            ends.append(now)
        return max(ends)

    def _recovers_at(self, node: Host) -> float:
        """Return the time until which a running node is slow, has a full disk, or has a clock with a wrong rate."""
        process, now = node.process, self._cluster.now
        delay_s = node.disk.sync_s + (node.disk.stalls.length_s if node.disk.stalls else 0.0)
        if (slowness := max(node.disk.slowness.values(), default=1.0)) > 1.0 or delay_s:
            return now + LONGEST_WORK * WORK_S * slowness + delay_s
        if (hung_until := max(node.disk.hung_until.values(), default=0.0)) > now:
            return hung_until + CHECK_INTERVAL_S
        is_slow = process.busy_s > FULL_SPEED_S or process._busy_until > now + BACKLOG_S
        return now if is_slow or node.clock._rate != 1.0 or node.disk.free_bytes < PLENTY else 0.0
