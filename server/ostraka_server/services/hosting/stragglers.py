"""Finds the replicas of this node that cannot catch up, and the reason."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final

from ostraka._util.clock import Clock
from ostraka_server.services.hosting.hosted_group import HostedGroup

NO_GAIN_S: Final = 60.0
"""A replica is not catching up if the number of entries that it lacks has reached no new minimum for this long."""


@dataclass(slots=True)
class _Progress:
    """The progress of a replica since it was last current."""

    snapshots_before: int
    """The number of snapshots that the replica had installed when it fell behind."""
    gained_at: float
    """When `least_missing`, the lowest number of entries that the replica has lacked, was last lowered or reset."""
    least_missing: float = inf
    applied_slot: int = 0
    """The replica's applied slot at `gained_at`."""


class Stragglers:
    """Follows the replicas that are behind. It judges them by their progress, however long they need."""

    def __init__(
        self,
        hosted: Mapping[int, HostedGroup],
        uncopied: Collection[HostedGroup],
        clock: Clock,
        explain_shortage: Callable[[HostedGroup], str] = lambda hosted: "",
    ) -> None:
        """Create the monitor. Both collections are live, and `uncopied` has the new shards that lack a store.

        `explain_shortage` returns the cause and the remedy if history leaves no room for a replica's copy, or else "".
        """
        self._explain_shortage = explain_shortage
        self._hosted = hosted
        self._uncopied = uncopied
        self._clock = clock
        self._progress: dict[HostedGroup, _Progress] = {}

    def check(self) -> Iterator[tuple[int, str]]:
        """Yield each group that cannot catch up, with the reason and its remedy. Call this about once per second."""
        now = self._clock.now()
        self._progress = {
            hosted: self._progress.get(hosted) or _Progress(hosted.sink.installed, now)
            for hosted in self._hosted.values()
            if _is_behind(hosted)
        }
        for hosted, progress in self._progress.items():
            why = self._update_and_diagnose(hosted, progress, now)
            if why is not None:
                yield hosted.group.id, why

    def _update_and_diagnose(self, hosted: HostedGroup, progress: _Progress, now: float) -> str | None:
        """Update a replica's `progress`, and return why the replica cannot catch up, or None if it can."""
        group = hosted.group
        sink = hosted.sink
        if hosted in self._uncopied or sink.lacks_space:
            remedy = self._explain_shortage(hosted) or "Free some space or enlarge the volume"
            return f"its disk has no room for a copy of the shard. {remedy}"

        snapshots = sink.installed - progress.snapshots_before
        if snapshots > 1:
            return (
                f"it has needed {snapshots} snapshots in a row, because the leader did not keep the log in between. "
                "Give the leader more free disk space, and check whether it changes often"
            )

        missing = group.replica.lag.reported - group.machine.applied_slot
        if not group.has_own_store or sink.is_copying or group.replica.leader is None:
            progress.least_missing = inf
            progress.gained_at = now  # The gap grows during a copy.
            return sink.why_stalled if sink.is_copying else None

        if missing < progress.least_missing:
            progress.least_missing = missing
            progress.gained_at = now
            progress.applied_slot = group.machine.applied_slot
        if now < progress.gained_at + NO_GAIN_S:
            return None

        if group.machine.applied_slot == group.replica.decided_through == progress.applied_slot:
            leader = group.leader_node or "the leader"
            return f"neither entries nor a snapshot arrive from {leader}. Check that node, its disk and the network"
        return (
            "the shard is written faster than it can fetch and apply the entries. Reduce the load, or check the "
            "node's CPU, disk and network"
        )


def _is_behind(hosted: HostedGroup) -> bool:
    group = hosted.group
    return not group.has_own_store or hosted.sink.is_copying or (group.replica.lag.is_behind and not group.leads)
