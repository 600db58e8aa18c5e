"""In mode `audit`, a producer's transaction is omitted from the log only if it resembles the SDK's put of a job."""

from types import SimpleNamespace

import pytest

from ostraka.v1.access_pb2 import PRODUCE
from ostraka.v1.kv_pb2 import TxnRequest
from ostraka_server.rules.commands.table import TXN
from ostraka_server.services.access.queues import needs_to_record

PRODUCER = SimpleNamespace(allows=lambda need: need.permission == PRODUCE)


@pytest.mark.parametrize(("key", "is_recorded"), [(b"counter", False), (b"jobs/1", True), (b"dedup/a", True)])
def test_only_an_increment_of_the_counter_is_part_of_a_put(key, is_recorded):
    request = TxnRequest(then=[{"update": {"key": b"_recipes/queue/mail/" + key, "increment": 1}}])
    assert bool(list(needs_to_record(TXN, request, PRODUCER, enforced=False))) == is_recorded
