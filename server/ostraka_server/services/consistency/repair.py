"""Takes the leadership from a local replica that has diverged, and rebuilds it once that is safe."""

import logging

from ostraka._util.clock import Clock, WallClock
from ostraka._util.waiting import until
from ostraka.v1.check_pb2 import ComparedReplica
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.config.sections import Check as CheckSettings
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.shard.transfer import transfer
from ostraka_server.services.consistency.comparison import Comparer
from ostraka_server.services.hosting.hosted_group import HostedGroup

REPAIR_INTERVAL_MS = 24 * 3600 * 1000
"""The shortest time between two repairs of one replica.

A second divergence points to the hardware or to a bug, which another rebuild would hide.
"""

POLL_S = 0.05
"""How often a repair checks whether its snapshot has been installed."""

log = logging.getLogger("ostraka.group")


class Repairer:
    """Repairs the replicas of this node. It acts only on comparisons that this node has made itself."""

    def __init__(self, settings: CheckSettings, comparer: Comparer, clock: Clock, wall: WallClock) -> None:
        self._settings = settings
        self._comparer = comparer
        self._clock = clock
        self._wall = wall

    def policy(self, hosted: HostedGroup) -> ComparedReplica.Repair.ValueType:
        """Return what this node does if the replica has diverged."""
        check = hosted.check
        if not self._settings.repair:
            return ComparedReplica.TURNED_OFF
        if check.is_outvoted and not hosted.group.has_state:
            return ComparedReplica.RUNNING

        # A time in the future comes from a wrong clock, and must not prevent repairs without a bound.
        was_repaired = check.repaired_at_ms != 0
        if was_repaired and abs(self._wall.unix_ms() - check.repaired_at_ms) < REPAIR_INTERVAL_MS:
            return ComparedReplica.TOO_SOON
        return ComparedReplica.AUTOMATIC

    async def hand_over(self, hosted: HostedGroup) -> None:
        """If the replica leads although it is outvoted, try to transfer its leadership to each sound voter in turn."""
        group = hosted.group
        check = hosted.check
        for target in group.successors():
            leadership = group.replica.leadership
            now = self._clock.now()
            if leadership is None or not check.is_outvoted:
                return
            is_sound = target in group.voters and group.voters[target] not in check.outvoted
            if is_sound and leadership.is_responsive(target, now):
                await transfer(group, target, self._clock, now + 2 * group.replica.config.election_timeout_s)

    async def repair(self, hosted: HostedGroup) -> bool:
        """Rebuild the replica if it has diverged and the rules permit it. Return whether it was rebuilt."""
        group = hosted.group
        check = hosted.check
        machine = group.machine
        epoch = group.replica.configuration.epoch
        if not self._may_rebuild(hosted):
            return False

        agreeing = await self._agreeing_voters(hosted)
        await hosted.flusher.flush()  # The store that is kept must have all rows.

        # The comparison takes long, so the conditions are checked again. The leader will send the snapshot.
        is_unchanged = group.machine is machine and group.replica.configuration.epoch == epoch
        if not (is_unchanged and group.leader_node in agreeing and self._may_rebuild(hosted)):
            return False

        why = f"a majority contradicts it, and {', '.join(sorted(agreeing))} agree on all rows"
        log.warning("rebuilding a replica that has diverged", extra=fields(group=group.id, why=why))
        hosted.rebuild()
        await until(self._clock, lambda: group.is_closed or group.has_state, poll_s=POLL_S)
        if group.is_closed:
            return False

        # The time is recorded only now, so that a repair that a crash interrupts is repeated.
        check.repairs += 1
        check.repaired_at_ms = self._wall.unix_ms()
        log.info("rebuilt a replica that had diverged", extra=fields(group=group.id))
        return True

    def _may_rebuild(self, hosted: HostedGroup) -> bool:
        group = hosted.group
        check = hosted.check
        applier = group.applier
        is_splitting = applier.is_paused_at_split or applier.is_store_frozen
        is_busy = group.leads or group.replica.is_frozen or is_splitting or not group.has_own_store

        # A rebuild needs a current majority, so a verdict from before the restart does not count.
        is_outvoted_now = check.node in check.outvoted
        return is_outvoted_now and self.policy(hosted) == ComparedReplica.AUTOMATIC and not is_busy

    async def _agreeing_voters(self, hosted: HostedGroup) -> set[str]:
        """Compare all rows. Return the other voters that agree on all of them, or an empty set if they are too few."""
        group = hosted.group
        check = hosted.check
        agreeing = set(group.voters.values())
        start = b""
        more = True
        while True:
            # Mismatches can be found at any time, so this precedes the first range and also follows the last one.
            agreeing = agreeing - check.all_mismatches.keys() - {check.node}
            if len(agreeing) < group.replica.quorum:
                return set()
            if not more:
                return agreeing

            result = await self._comparer.compare(hosted, start)
            if isinstance(result, Reply):  # The comparison has failed, and this is its error.
                return set()
            agreeing.intersection_update(result.verdicts.agreeing)
            start = result.end
            more = result.more
