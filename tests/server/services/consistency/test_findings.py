"""How hashes are compared, how long a finding persists, and how findings are saved."""

import pytest

from ostraka_server.replica.shard.row_check import RowCheck, RowMismatch, Verdicts
from ostraka_server.services.consistency import saved
from ostraka_server.services.consistency.comparison import judge

VOTERS = "abc"


@pytest.mark.parametrize(
    ("hashes", "outvoted", "agreeing", "differing"),
    [
        ({"a": 1, "b": 1, "c": 2}, "", "ab", {"c": True}),
        ({"a": 1, "b": 1}, "", "ab", {}),
        ({"a": 1}, "", "", {}),
        ({"a": 1, "b": 2, "c": 3}, "", "", dict.fromkeys("abc", False)),
        ({"a": 1, "b": 2, "learner": 2}, "", "", dict.fromkeys(["a", "b", "learner"], False)),
        ({"a": 1, "b": 1, "learner": 2}, "", "ab", {"learner": True}),
        ({"a": 1, "c": 2}, "c", "", {}),
    ],
)
def test_only_a_majority_of_the_voters_outvotes_a_replica(hashes, outvoted, agreeing, differing):
    assert judge(hashes, VOTERS, set(outvoted)) == Verdicts(set(agreeing), differing)


@pytest.mark.parametrize(
    ("hashes", "voters", "agreeing", "differing"),
    [
        ({"a": 1, "b": 2, "c": 1}, "abc", "", dict.fromkeys("abc", False)),
        ({"a": 1, "c": 1}, "abc", "", {}),
        ({"a": 1, "b": 1, "c": 1}, "abc", "abc", {}),
        ({"a": 1, "b": 1, "c": 2}, "abc", "ab", {"c": True}),
        ({"c": 1}, "c", "c", {}),
        ({"a": 1, "b": 1, "c": 1, "d": 2, "e": 2}, "abcde", "", dict.fromkeys("abcde", False)),
    ],
)
def test_an_unconfirmed_copy_counts_only_if_all_voters_agree(hashes, voters, agreeing, differing):
    assert judge(hashes, voters, (), copies={"c"}) == Verdicts(set(agreeing), differing)


def test_finding_persists_until_its_whole_range_has_matched():
    rows, all_agree = RowCheck(1), Verdicts(set(VOTERS), {})
    rows.record(b"d", b"m", 7, Verdicts({"a", "b"}, {"c": True}))
    rows.record(b"", b"d", 8, all_agree)
    rows.record(b"e", b"", 8, all_agree)
    rows.record(b"d", b"m", 8, Verdicts(set(), {"a": False, "c": False}))
    assert rows.mismatches["c"] == RowMismatch(b"d", b"m", 7, is_outvoted=True)
    rows.record(b"d", b"g", 9, all_agree)
    assert rows.mismatches["c"].start == b"g"
    rows.record(b"g", b"m", 9, all_agree)
    assert not rows.mismatches


@pytest.mark.parametrize(
    "text",
    ["", "{", "[]", "7", "null", '{"groups": 3}', '{"groups": [null]}', '{"groups": [{"group": -1}]}', "[" * 5000],
    ids=lambda text: text[:30],
)
def test_a_damaged_file_is_ignored(text):
    assert not saved.decode(text).groups
