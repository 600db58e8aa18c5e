"""Random programs get the same responses, events and errors from Ostraka and from etcd."""

from __future__ import annotations

from contextlib import closing

import pytest
from google.protobuf.message import Message

from ostraka_server.wire import etcd_pb2 as pb
from tests.etcd.differential.comparison import compare, reduce
from tests.etcd.differential.connection import Connection
from tests.etcd.differential.programs import program_of
from tests.etcd.differential.runner import messages_in
from tests.etcd.servers import DevCluster

pytestmark = pytest.mark.e2e

SEEDS = range(10)


def test_random_programs_have_the_same_results(real_etcd: Connection, dev_etcd: DevCluster) -> None:
    for seed in SEEDS:
        with closing(Connection((dev_etcd.with_replica, dev_etcd.without_replica)[seed % 2])) as ostraka:
            if mismatch := compare(program_of(seed), real_etcd, ostraka):
                pytest.fail(
                    f"{reduce(mismatch, real_etcd, ostraka)}\nRepeat with: python -m tests.etcd.differential {seed}"
                )


class Mistranslating(Connection):
    """Makes the server behave as if its translation of ranges ignored the limit."""

    def encode(self, request: Message) -> bytes:
        for part in messages_in(request):
            if isinstance(part, pb.RangeRequest):
                part.limit = 0
        return super().encode(request)


def test_a_translation_bug_is_found_and_reduced(real_etcd: Connection, dev_etcd: DevCluster) -> None:
    with closing(Mistranslating(dev_etcd.with_replica)) as faulty:
        mismatch = next(filter(None, (compare(program_of(seed), real_etcd, faulty) for seed in SEEDS)))
        reduced = reduce(mismatch, real_etcd, faulty)
    assert len(reduced.sent) <= 6 < len(mismatch.sent)
    assert "limit: " in str(reduced) and "more: true" in str(reduced)
