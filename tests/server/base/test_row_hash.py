"""The row hash is independent of order and partitioning, and covers every field of a row."""

import pytest

from ostraka._protocol.row_hash import combine, decode, encode, hash_rows

ROWS = [(b"a", b"1", 2, 3, 2, 0), (b"b", b"", 4, 4, 1, 2**64 - 1), (b"c\xff", b"\0", 5, 9, 3, 7)]


def test_the_definition_does_not_change():
    assert encode(hash_rows(ROWS)).hex() == "d6538cf42734ee1486fd0f3e5d4cf4c0"


def test_order_and_partitioning_do_not_matter():
    assert hash_rows(reversed(ROWS)) == hash_rows(ROWS) == combine(hash_rows(ROWS[:1]), hash_rows(ROWS[1:]))


def test_a_negated_hash_removes_its_rows():
    assert combine(hash_rows(ROWS), -hash_rows(ROWS[:2])) == hash_rows(ROWS[2:])


@pytest.mark.parametrize("field", range(6))
def test_every_field_counts(field):
    changed = list(ROWS[0])
    changed[field] += b"x" if field < 2 else 1
    assert hash_rows([changed]) != hash_rows(ROWS[:1])


def test_the_boundary_between_key_and_value_counts():
    assert hash_rows([(b"ab", b"c", 1, 1, 1, 0)]) != hash_rows([(b"a", b"bc", 1, 1, 1, 0)])


def test_a_hash_survives_encoding():
    assert decode(encode(hash_rows(ROWS))) == hash_rows(ROWS)
