"""Seals change a group's epoch and voters, which survive restarts and are inherited by child shards."""

from copy import deepcopy

import pytest

from ostraka_server.base.values import EMPTY_STATE
from ostraka_server.rules.epochs import Configuration, encode_seal
from ostraka_server.rules.machine import Machine, children_in
from ostraka_server.rules.machine.records import MalformedRecord
from ostraka_server.wire import record_pb2
from ostraka_server.wire.entry_pb2 import Entry
from tests import audit
from tests.server.rules.machine.bases import DictBase, apply, flush
from tests.server.rules.machine.commands import entry, put
from tests.server.rules.machine.splitting import split_entry

SECOND = {1: "n1", 2: "n2", 4: "n4"}
THIRD = {5: "n5"}
EMPTY = entry()


def seal(epoch, voters):
    return encode_seal(epoch, voters) + EMPTY


def machine_after(*payloads, base=None):
    machine = Machine(base or DictBase(), EMPTY_STATE)
    for payload in payloads:
        apply(machine, payload)
    return machine


def test_each_seal_begins_the_next_epoch_at_its_slot_without_a_new_revision():
    machine = machine_after(EMPTY)
    assert machine.configuration is None
    apply(machine, seal(1, SECOND))
    assert machine.configuration == Configuration(2, SECOND, began=2)
    apply(machine, seal(2, THIRD))
    assert machine.configuration == Configuration(3, THIRD, began=3)
    assert machine.revision == EMPTY_STATE.revision


@pytest.mark.parametrize(
    "payload",
    [
        pytest.param(seal(1, THIRD), id="earlier epoch"),
        pytest.param(seal(3, THIRD), id="later epoch"),
        pytest.param(seal(2, {}), id="no voters"),
        pytest.param(seal(2, {0: "n0"}), id="invalid voter"),
        pytest.param(Entry.FromString(seal(2, THIRD)).SerializeToString(), id="not the first field"),
    ],
)
def test_an_invalid_seal_is_an_empty_entry(payload):
    machine = machine_after(seal(1, SECOND), payload)
    assert machine.configuration == Configuration(2, SECOND, began=1)
    assert machine.digest == machine_after(seal(1, SECOND), EMPTY).digest


def test_the_digest_covers_the_ids_and_names_of_the_voters():
    payloads = EMPTY, seal(1, {1: "n1"}), seal(1, {2: "n1"}), seal(1, {1: "n2"}), seal(1, {1: "n1", 2: "n2"})
    assert len({machine_after(payload).digest for payload in payloads}) == len(payloads)


def test_the_configuration_is_written_once_and_survives_a_restart():
    base = DictBase()
    machine = machine_after(EMPTY, seal(1, SECOND), base=base)
    flush(machine, base)
    assert Machine(base, base.state).configuration == Configuration(2, SECOND, began=2)
    apply(machine, entry(put(b"k", b"v")))
    assert b"configuration" not in machine.begin_flush().records


def test_the_first_epoch_adds_nothing_to_the_records():
    base = DictBase()
    flush(machine_after(EMPTY, split_entry(2, b"m"), base=base), base)
    assert b"configuration" not in base.records()
    (child,) = record_pb2.Domain.FromString(base.records()[b"domain"]).births
    assert child == record_pb2.Birth(slot=2, group=2, start=b"m", revision=1)


def test_a_child_starts_with_the_voters_at_its_split_and_then_moves_independently():
    base = DictBase()
    parent = machine_after(seal(1, SECOND), split_entry(2, b"m"), base=base)
    flush(parent, base)
    copy = deepcopy(base)
    child = Machine(copy, copy.state, group=2)
    inherited = Configuration(2, SECOND, began=2)
    assert (child.configuration, parent.configuration) == (inherited, Configuration(2, SECOND, began=1))

    apply(parent, seal(2, THIRD))
    flush(parent, base)
    assert [each.configuration for each in children_in(base.records(), 1)] == [inherited]

    apply(child, b"")
    flush(child, copy)
    assert Machine(copy, copy.state, group=2).configuration == inherited
    assert audit.machine_differences(child) == []
    apply(child, seal(2, {6: "n6"}))
    flush(child, copy)
    assert Machine(copy, copy.state, group=2).configuration == Configuration(3, {6: "n6"}, began=4)


@pytest.mark.parametrize("record", [b"\xff", b"", record_pb2.Configuration(epoch=2).SerializeToString()])
def test_an_invalid_record_is_rejected(record, monkeypatch):
    base = DictBase()
    monkeypatch.setattr(base, "records", lambda: {b"configuration": record})
    with pytest.raises(MalformedRecord):
        Machine(base, EMPTY_STATE)
