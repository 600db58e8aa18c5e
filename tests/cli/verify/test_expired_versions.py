"""In an abandoned run, a snapshot's missing key is evidence only if the lease was renewed afterwards."""

import pytest

from ostraka_cli.verify.history import Round, VersionedCall, without_possible_expiries


@pytest.mark.parametrize(("renewed_s", "evidence"), [(3.0, {"a": 1, "b": 0}), (1.5, {"a": 1})])
def test_a_missing_key_is_ignored_if_it_may_have_expired(renewed_s, evidence):
    snapshot = VersionedCall(1, began=1.0, ended=2.0, read={"a": 1, "b": 0}, written={}, is_snapshot=True)
    (checked,) = without_possible_expiries(Round(1, [], [], [], [], [snapshot]), renewed_s).versioned
    assert checked.read == evidence
