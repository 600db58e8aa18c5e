"""The higher limit on values under the prefix of etcd's API."""

import pytest

from ostraka._protocol.etcd_prefix import VALUE_BYTES_MAX as ETCD_VALUE_BYTES_MAX
from ostraka.v1.common_pb2 import TOO_LARGE
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import Compare
from ostraka_server.base.config import Limits
from ostraka_server.rules.commands.prefix_limits import validate
from ostraka_server.rules.commands.table import request_in
from tests.server.rules.machine.commands import batch, put, puts, txn

LARGE = bytes(ETCD_VALUE_BYTES_MAX)


def reason(command, prefix=b"etcd/", limits=None):
    problem = validate(*request_in(command), limits or Limits(), lambda: prefix)
    return problem and problem.reason


@pytest.mark.parametrize(
    "write",
    [
        put,
        lambda key, value: puts((key, value)),
        lambda key, value: batch(put(key, value)),
        lambda key, value: txn(then=[txn(otherwise=[put(key, value)])]),
        lambda key, value: txn(Compare(key=key, value=value)),
        lambda key, value: Command(update={"key": key, "value": value}),
        lambda key, value: Command(leased_put={"put": {"key": key, "value": value}, "lease": 1}),
    ],
)
def test_only_values_under_the_prefix_may_be_larger(write):
    assert reason(write(b"etcd/", LARGE)) is reason(write(b"etcd/\xff", LARGE)) is None
    assert reason(write(b"any", LARGE), prefix=b"") is None
    rejected = [write(b"etcd/k", LARGE + b"!"), write(b"etcd.", LARGE), write(b"etcd0", LARGE)]
    assert {*map(reason, rejected), reason(write(b"etcd/k", LARGE), prefix=None)} == {TOO_LARGE}


def test_a_key_under_the_prefix_does_not_raise_the_limit_of_other_keys():
    assert reason(txn(then=[put(b"etcd/k"), put(b"other", LARGE)])) == TOO_LARGE
    assert reason(put(b"etcd/" + bytes(5000))) == TOO_LARGE


def test_a_higher_configured_limit_also_applies_under_the_prefix():
    assert reason(put(b"etcd/k", LARGE + b"!"), limits=Limits(value_bytes_max=len(LARGE) + 1)) is None
