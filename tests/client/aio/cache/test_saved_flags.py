"""The fallback file records which keys have no valid value, and which keep an earlier one."""

from types import SimpleNamespace

from ostraka._aio.cache.saved import merged, state_to_save
from tests.client.aio.cache.saved_states import state


def test_a_key_that_keeps_an_earlier_value_is_marked():
    current, earlier = state(9, b=9, c=9), state(5, b=5)
    track = SimpleNamespace(last_valid_entry=lambda entry: earlier.entries.get(entry.key, entry))
    assert state_to_save(current.position, current.entries, track) == state(9, b=5, c=9, kept="b")


def test_a_key_that_the_newer_state_counts_as_absent_stays_absent():
    older, newer = state(5, b=5, invalid="b"), state(9, b=9, invalid="b", absent="b")
    assert merged(older, newer) == merged(newer, older) == newer
