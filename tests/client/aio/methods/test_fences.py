"""An invalid fence is rejected with an error that names the part that is wrong."""

import pytest

from ostraka._protocol.codec import fenced
from ostraka.txn import held

USES = [lambda fence: fenced(fence), lambda fence: fenced([("a", 1), fence]), held]


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    ("fence", "kind", "message"),
    [
        (("z", "123"), TypeError, r"token of lock 'z' must be an int; got the str '123': convert it with int\(\)"),
        ((b"z", b"123"), TypeError, r"token of lock b'z' must be an int; got the bytes b'123': convert"),
        (("z", None), TypeError, "token of lock 'z' must be an int; got None"),
        (("z", 1.0), TypeError, "token of lock 'z' must be an int; got 1.0"),
        (("z", -1), ValueError, "token of lock 'z' must be between 0 and 2\\^64 - 1; got -1"),
        (("z", 2**64), ValueError, "token of lock 'z' must be between"),
        (["z", 123], TypeError, r"\(name, token\) tuple; got \['z', 123\]"),
        (("z", 1, 2), TypeError, r"\(name, token\) tuple; got \('z', 1, 2\)"),
        ("z:123", TypeError, r"\(name, token\) tuple; got 'z:123'"),
        (123, TypeError, r"\(name, token\) tuple; got 123"),
    ],
)
def test_the_error_names_the_cause(use, fence, kind, message):
    with pytest.raises(kind, match=message):
        use(fence)


@pytest.mark.parametrize("collect", [list, tuple, iter])
def test_two_fences_are_not_taken_for_a_name_and_a_token(collect):
    fences = fenced(collect([("a", 1), (b"b", 2)])).fenced.fences
    assert [(each.name, each.token) for each in fences] == [(b"a", 1), (b"b", 2)]
