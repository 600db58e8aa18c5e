"""Combines a replica's log and its store into the state from which consensus starts ("Recovery" in `DESIGN.md`)."""

from ostraka_server.base.values import Faulty
from ostraka_server.replica.disk.log import AcceptorLog, RecoveredGroup
from ostraka_server.replica.disk.store import Store
from ostraka_server.rules.epochs import ends_epoch
from ostraka_server.rules.paxos import Durable


def durable_from_logged(logged: RecoveredGroup, applied_slot: int) -> Durable:
    """Return the state of a replica that is opened while the driver is using the log.

    Such a group is new or a tombstone, so its log has no decided entries.
    """
    decided_through = max(applied_slot, logged.decided_through)
    entries = tuple(entry for entry in logged.entries if entry.slot > decided_through)
    return Durable(logged.promised, decided_through, entries, _faulty_above(logged, decided_through))


def recover_durable(log: AcceptorLog, group: int, store: Store, applied_slot: int) -> Durable:
    """Return the state of a replica at the start of the node. Decided entries that the store lacks are applied later.

    This may truncate the log, so the driver must not be using it yet.
    """
    if group not in log.recovered:  # A new group.
        return Durable(decided_through=max(applied_slot, log.base(group)))

    log.truncate(group, store.installed_slot())  # This completes an interrupted install.
    recovered = log.recovered[group]
    _truncate_unreadable_applied(log, group, store, applied_slot)

    # The slots through this one need no entry, because the store has them or a snapshot must supply them.
    covered = max(applied_slot, log.base(group))
    faulty = _faulty_above(recovered, covered)

    # A decided slot without a readable entry must be fetched before any later slot can be applied. Such an entry is
    # faulty, or was never logged: early releases could record its slot as decided when they started a segment.
    decided_through = max(recovered.decided_through, covered)
    while (missing_slot := log.last_missing_slot(group, decided_through)) > covered:
        decided_through = missing_slot - 1
    entries = tuple(log.above(group, decided_through))

    # A seal that the store includes needs no mark, because the replica then starts in the next epoch.
    is_sealed = False
    if decided_through > covered:
        last_decided = log.read(group, decided_through, decided_through, 0)  # The first entry ignores the size limit.
        is_sealed = any(entry.ballot.epoch >= recovered.promised.epoch and ends_epoch(entry) for entry in last_decided)
    return Durable(
        promised=recovered.promised,
        decided_through=decided_through,
        entries=entries,
        faulty=faulty,
        is_sealed=is_sealed,
        marked_through=recovered.decided_through,
    )


def _truncate_unreadable_applied(log: AcceptorLog, group: int, store: Store, applied_slot: int) -> None:
    """Truncate the log through the last applied entry that has become unreadable, if there is one."""
    base = log.base(group)
    if applied_slot < base:
        return

    missing_slot = log.last_missing_slot(group, applied_slot)
    if missing_slot > base:
        store.checkpoint()  # The entry cannot be applied again after a crash, so the store must be durable first.
        log.truncate(group, missing_slot)


def _faulty_above(logged: RecoveredGroup, slot: int) -> tuple[Faulty, ...]:
    return tuple(Faulty(faulty.slot, faulty.ballot) for faulty in logged.faulty if faulty.slot > slot)
