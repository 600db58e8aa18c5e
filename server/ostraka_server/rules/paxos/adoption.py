"""Determines the entries that a new leader must propose again.

This is the core safety rule of Paxos, and it has no state.

For each slot, a promise reports the last accepted entry or that there is none. For a faulty slot, whose accepted entry
is damaged on disk, it can report only the ballot. The leader may fill such a slot in three cases:

1. A quorum of replicas has promised without reporting the slot as faulty. The other replicas then do not matter.
2. A promise has an entry with the faulty slot's ballot or a higher one. The highest ballot and its payload are then
known, because a slot has only one payload per ballot.
3. Every voter has promised. A chosen entry was accepted by a quorum and not every copy of it is lost, so if any entry
was chosen, it is the highest one reported.

Until one of these holds, the candidate keeps collecting promises.
"""

from collections import Counter
from collections.abc import Collection

from ostraka_server.base.values import NO_OP, Entry
from ostraka_server.rules.paxos.messages import Promise


def adopt(promises: Collection[Promise], first: int) -> list[tuple[int, bytes]]:
    """Return the slots and payloads to propose from `first` on: the highest ballot's payload, or a no-op for a gap.

    `promises` must come from a quorum and leave no slot open, and `first` must be above every promise's decided prefix.
    See Lamport, "Paxos Made Simple", section 2.2 (P2c), and section 3 for gaps.
    """
    assert all(promise.decided_through < first for promise in promises)
    highest = _highest(promises, first)
    faulty_slots = (lost.slot for promise in promises for lost in promise.faulty)
    last = max((*highest, *faulty_slots), default=first - 1)
    return [(slot, highest[slot].payload if slot in highest else NO_OP) for slot in range(first, last + 1)]


def open_slots(promises: Collection[Promise], first: int, members: int, quorum: int) -> list[int]:
    """Return the slots from `first` on for which these promises do not determine what may have been chosen."""
    # Not every copy of a chosen entry is lost, so the promises of all voters include one (case 3).
    if len(promises) == members:
        return []

    # A lost entry does not matter if an intact one has at least its ballot (case 2).
    highest = _highest(promises, first)
    faulty = [lost for promise in promises for lost in promise.faulty if lost.slot >= first]
    unknown = {lost.slot for lost in faulty if lost.slot not in highest or highest[lost.slot].ballot < lost.ballot}

    # Nor does it matter if the replicas that have not lost the slot form a quorum (case 1).
    losses = Counter(lost.slot for lost in faulty)
    return sorted(slot for slot in unknown if len(promises) - losses[slot] < quorum)


def _highest(promises: Collection[Promise], first: int) -> dict[int, Entry]:
    """Return the reported entry with the highest ballot for each slot from `first` on."""
    highest: dict[int, Entry] = {}
    for promise in promises:
        for entry in promise.accepted:
            known = highest.get(entry.slot)
            if entry.slot >= first and (known is None or entry.ballot > known.ballot):
                highest[entry.slot] = entry
    return highest
