"""A read that is served in one step ends its page early if the page would take long to build."""

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.replica.calls import lease_responses, responses
from tests.server.replica.shard.calls import RecordedCall
from tests.server.replica.shard.script import REPLIES
from tests.server.rules.machine.commands import gets, put
from tests.server.rules.machine.mvcc.change_model import Replica, grant
from tests.server.rules.machine.txn.staging import leased


def test_a_batch_of_gets_ends_after_a_number_of_keys_even_if_none_exists(monkeypatch):
    monkeypatch.setattr(responses, "GETS_KEYS_MAX", 2)
    replica = Replica()
    replica.apply(put(b"c"))
    page = REPLIES.to_read(RecordedCall(gets(b"a", b"b", b"c")), replica.machine, 1).range
    assert (page.count, page.more, len(page.kvs)) == (2, True, 0)
    page = REPLIES.to_read(RecordedCall(gets(b"b", b"c")), replica.machine, 1).range
    assert (page.count, page.more, len(page.kvs)) == (2, False, 1)


@pytest.mark.parametrize(("limit", "value"), [("KEYS_PER_LISTING_MAX", 2), ("BYTES_PER_LISTING_MAX", 4)])
def test_a_page_of_leases_ends_early_if_they_have_many_keys(monkeypatch, limit, value):
    monkeypatch.setattr(lease_responses, limit, value)  # Each lease has a key and a home of one byte each.
    replica = Replica()
    for lease in (1, 2, 3):
        replica.apply(grant(lease), leased(b"%d" % lease, lease))
    page = REPLIES.to_lease_read(RecordedCall(Command(leases={"key": b"a"})), replica.machine, 1, 0, 0.0).leases
    assert ([each.lease for each in page.leases], page.more) == ([1, 2], True)


def test_a_page_of_locks_ends_early_if_they_have_many_waiters(monkeypatch):
    monkeypatch.setattr(lease_responses, "WAITERS_PER_LISTING_MAX", 2)
    replica = Replica()
    for owner, name in enumerate([b"a", b"b", b"c"] * 2, 1):
        replica.apply(Command(acquire={"name": name, "owner": owner, "ttl_ms": 1000}), time_ms=1)
    page = REPLIES.to_lease_read(RecordedCall(Command(locks={})), replica.machine, 1, 0, 0.0).locks
    assert ([each.name for each in page.locks], page.more) == ([b"a", b"b"], True)
