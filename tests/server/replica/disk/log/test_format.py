"""Tests of encoding and decoding manifests and records."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka_server.replica.disk.log.format import (
    HEADER_BYTES,
    MANIFEST_SPACE,
    MAX_GROUPS,
    MAX_RECORDS,
    SECTOR,
    LoggedState,
    Manifest,
    Unreadable,
    manifest_bytes,
    pack_header,
    pack_name,
    pack_state,
    payload_at,
    unpack_header,
    unpack_manifest,
)

NUMBER = st.integers(0, 2**64 - 1)
BALLOT = st.tuples(NUMBER, NUMBER, NUMBER)


def test_the_largest_manifest_fits_its_slot() -> None:
    assert manifest_bytes(MAX_GROUPS, MAX_RECORDS) <= MANIFEST_SPACE


@given(NUMBER, NUMBER, BALLOT, st.binary(max_size=100))
def test_record_survives_a_round_trip(group: int, slot: int, ballot: tuple[int, int, int], payload: bytes) -> None:
    data = b"before" + pack_header(pack_name(group, slot, ballot), payload) + payload + b"behind"
    record = unpack_header(data, 6)
    assert record[:4] == (group, slot, ballot, len(payload))
    assert payload_at(memoryview(data), 6, record) == payload


@given(
    st.dictionaries(NUMBER, st.builds(LoggedState, BALLOT, NUMBER, NUMBER), max_size=5), st.lists(NUMBER, max_size=5)
)
def test_manifest_survives_a_round_trip(groups: dict[int, LoggedState], slots: list[int]) -> None:
    states = b"".join(pack_state(group, state) for group, state in groups.items())
    headers = b"".join(pack_header(pack_name(3, slot, (1, 2, 3)), b"12345") for slot in slots)
    manifest = Manifest(4, 2, 9, 8, 102400, 102400 + 8 * SECTOR, b"p" * 16, b"c" * 16, states, headers)
    data = manifest.pack()
    read = unpack_manifest(bytes(SECTOR) + data, SECTOR)
    assert read == manifest
    assert read.groups() == groups
    assert [(at, record.slot) for at, record in read.records()] == [
        (102400 + place * (HEADER_BYTES + 5), slot) for place, slot in enumerate(slots)
    ]


def test_every_flipped_bit_of_a_manifest_is_detected_without_a_wrong_length() -> None:
    headers = pack_header(pack_name(3, 1, (1, 2, 3)), b"12345")
    data = Manifest(4, 2, 9, 8, 0, SECTOR, b"p" * 16, b"c" * 16, pack_state(3, LoggedState()), headers).pack()
    for bit in range(8 * len(data)):
        broken = bytearray(data)
        broken[bit // 8] ^= 1 << bit % 8
        with pytest.raises(Unreadable) as raised:
            unpack_manifest(bytes(broken), 0)
        assert raised.value.length in (SECTOR, len(data))
