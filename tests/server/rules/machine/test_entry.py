import pytest

from ostraka_server.base.levels import HIGHEST
from ostraka_server.rules.machine import UnknownEntry
from ostraka_server.wire.entry_pb2 import Entry
from tests.server.rules.machine.bases import apply, empty
from tests.server.rules.machine.commands import entry, put


def test_a_no_op_takes_a_slot_and_changes_nothing_else() -> None:
    machine = empty()
    before = machine.digest
    assert apply(machine, b"") == []
    assert (machine.applied_slot, machine.revision) == (1, 1)
    assert machine.digest != before


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        (Entry(format=1).SerializeToString(), "level 1;"),
        (Entry(number=1).SerializeToString(), "level 0;"),
        (
            Entry(format=HIGHEST + 1).SerializeToString(),
            f"level {HIGHEST + 1}; .* 4, 9, 10, .*, {HIGHEST}: install a release .* The data is untouched",
        ),
        (b"\xff\xff\xff", "not an entry"),
    ],
)
def test_unknown_entry_raises_a_descriptive_error_and_changes_nothing(payload: bytes, message: str) -> None:
    machine = empty()
    apply(machine, entry(put(b"a")))
    before = (machine.applied_slot, machine.revision, machine.digest)
    with pytest.raises(UnknownEntry, match=message) as caught:
        apply(machine, payload)
    assert "slot 2" in str(caught.value)
    assert (machine.applied_slot, machine.revision, machine.digest) == before


def test_no_wall_time_overflows_the_logical_time() -> None:
    machine = empty()
    for wall_ms in (1 << 64) - 1, 1 << 55, 1:
        apply(machine, entry(put(b"a"), wall_ms=wall_ms))
    assert machine.revision == 4 and machine.timeline.now < 1 << 63


def test_slots_must_be_applied_in_order_without_gaps() -> None:
    machine = empty()
    with pytest.raises(AssertionError, match="slot 2 cannot be applied after slot 0"):
        machine.apply(2, b"")
