"""Tests of the minimization of failing cases."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from tests.fuzz.minimise import TRIES_MAX, minimise


@given(st.binary(min_size=1, max_size=60), st.binary(max_size=60))
def test_only_the_failing_byte_remains(before: bytes, behind: bytes) -> None:
    assert minimise(before + b"\x07" + behind, lambda case: 7 in case) == b"\x07"


def test_elements_that_fail_together_are_all_kept() -> None:
    assert minimise(tuple(range(100)), lambda case: {3, 50, 99} <= set(case)) == (3, 50, 99)


def test_case_that_always_fails_becomes_empty() -> None:
    assert minimise(b"anything", lambda case: True) == b""


def test_minimization_stops_at_the_attempt_limit() -> None:
    tried: list[bytes] = []

    def fails(case: bytes) -> bool:
        tried.append(case)
        return False

    assert minimise(bytes(10_000), fails) == bytes(10_000)
    assert len(tried) == TRIES_MAX
