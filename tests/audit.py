"""What differs between a live object and one made anew of what it has made durable.

Counters, sizes and indexes that drift apart from what they are about show here at once, long before a bound is
reached. Every field is compared, also those that are yet to be written, but for what `PASSING` names.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Set
from types import SimpleNamespace
from typing import Any, cast

from sortedcontainers import SortedList

from ostraka_server.disk.log import AcceptorLog
from ostraka_server.disk.log.index import SlotIndex
from ostraka_server.machine import Machine
from ostraka_server.machine.mvcc.rows import Base
from ostraka_server.paxos.acceptor import Acceptor, Durable
from ostraka_server.values import Faulty, MachineState
from ostraka_server.wire.record_pb2 import Restore as RestoreRecord

PASSING: Mapping[str, Set[str]] = {
    "History": {"_changed"},
    "KeyRange": {"first_configuration"},  # It is read only while loading, into a configuration that is compared.
    "RevisionTimes": {"_dirty"},
    "Sessions": {"evicted", "repeats", "_gone", "_recorded", "_uses"},
    "Staging": {"_changed"},
    "Leases": {"_touched", "_touched_keys", "_ticked", "_order", "_is_claimed"},
    "Lease": {"due_ms"},
    "Locks": {"_touched", "changes"},
    "Restore": {"_is_changed", "_layers", "_key_range", "_lessor", "_staging", "_compact"},
    "Reader": {"_directory", "_opened"},
    "Acceptor": {"promised_durably", "_marked_through"},
}
"""Fields by class: what has changed since something was written or told, what was counted since the process began,
places in a queue that may be out of date, and open files."""

MEANT: Mapping[type, Callable[[Any], object]] = {
    SlotIndex: lambda index: (list(index.above(0)), index.held, dict(index.segments)),
    SortedList: list,
    RestoreRecord: RestoreRecord.SerializeToString,
}
"""What is compared of things that may say the same in several ways."""

PLAIN = int | float | str | bytes | bool | None | array | Set


def of_machine(machine: Machine) -> list[str]:
    """Of a machine that is not being flushed. It is not to be used any more."""
    base: Any = machine._layers._base
    delta = machine.begin_flush()
    records = base.records() | (delta.records if delta else {})
    stored = {name: record for name, record in records.items() if record is not None}
    state = MachineState(machine.applied_slot, machine.revision, machine.digest, machine.level)
    anew = Machine(cast(Base, SimpleNamespace(records=lambda: stored)), state, group=machine.key_range.group)
    leases = machine.lessor.leases
    unplaced = {(each.due_ms, each.id) for each in leases._table.values()} - set(leases._order)  # but not the reverse
    drifted = differences(machine._records._parts, anew._records._parts, "machine")
    return [*drifted, *(f"machine.leases: {lease} never runs out" for _, lease in sorted(unplaced))]


def of_log(log: AcceptorLog, acceptors: Mapping[int, Acceptor]) -> list[str]:
    """Of a log that is closed for it, and of those whose memory it is."""
    log.close()
    anew = AcceptorLog.open(log._directory, log._owner, log._config)
    found = [*differences(log._reader, anew._reader, "log"), *differences(log._states, anew._states, "log")]
    for group, acceptor in acceptors.items():
        held = anew.recovered[group]
        faulty = tuple(Faulty(each.slot, each.ballot) for each in held.faulty)
        durable = Durable(held.promised, held.decided_through, tuple(held.entries), faulty)
        found += differences(acceptor, Acceptor(durable), f"acceptor of group {group}")
    anew.close()
    return found


def differences(live: Any, anew: Any, path: str) -> Iterator[str]:
    """Each place where the two are not alike, with what is there."""
    if isinstance(live, list | tuple) and isinstance(anew, list | tuple):
        if len(live) != len(anew):
            yield f"{path}: {len(live)}, anew {len(anew)}"
        for place, pair in enumerate(zip(live, anew, strict=False)):
            yield from differences(*pair, f"{path}[{place}]")
    elif type(live) is not type(anew):
        yield f"{path}: {type(live).__name__}, anew {type(anew).__name__}"
    elif isinstance(live, PLAIN):
        if live != anew:
            yield f"{path}: {live!r:.60}, anew {anew!r:.60}"
    elif isinstance(live, Mapping):
        keys, keys_anew = _keys(live), _keys(anew)
        if keys != keys_anew:
            yield f"{path}: {keys!r:.60}, anew {keys_anew!r:.60}"
        for key in live.keys() & anew.keys():
            yield from differences(live[key], anew[key], f"{path}[{key!r}]")
    elif (meant := MEANT.get(type(live))) is not None:
        yield from differences(meant(live), meant(anew), path)
    else:
        passing = PASSING.get(type(live).__name__, ())
        for name in fields(live):
            if name not in passing:
                yield from differences(getattr(live, name), getattr(anew, name), f"{path}.{name}")


def _keys(mapping: Mapping[Any, Any]) -> list[Any]:
    """In order where that matters. An empty dict under a key is as good as none."""
    keys = [key for key, value in mapping.items() if value != {}]
    return keys if isinstance(mapping, OrderedDict) else sorted(keys)


def fields(thing: object) -> Iterator[str]:
    """The names of all that an object holds."""
    yield from getattr(thing, "__dict__", {})
    for kind in type(thing).__mro__:
        slots = getattr(kind, "__slots__", ())
        yield from (slots,) if isinstance(slots, str) else slots
