"""For an invalid value, a typed cache serves the later of two valid states: its own, and that of its fallback file."""

import pytest

from ostraka._aio.typed.codec import Codec
from ostraka._aio.typed.decoding import Decoder
from ostraka._protocol.values import KeyValue
from tests.client.aio.cache.saved_states import state


@pytest.mark.parametrize(
    ("own", "saved", "expected"),
    [(5, 3, 5), (5, 7, 7), (5, None, 5), (None, 7, 7), (None, None, None)],
)
def test_the_later_valid_state_wins(own, saved, expected):
    """Each value is its revision, and None stands for a state without the key."""
    decoder = Decoder(Codec(int, (str, int)))
    replaced = decoder.track(state(own, b=own).entries[b"b"], None) if own else None
    file = state(saved, b=saved) if saved else state(3)

    version = decoder.track(KeyValue(b"b", b"typo", 1, 9, 2), replaced, file, is_new=replaced is None)
    assert (None if decoder.counts_as_absent(version) else version.read()) == expected
