"""Random programs get the same responses, events and errors from Ostraka and from etcd."""

from collections import Counter
from contextlib import closing

import pytest
from google.protobuf.message import Message

from ostraka_server.wire import etcd_pb2 as pb
from tests.etcd.differential.cases import REQUIRED
from tests.etcd.differential.comparison import compare, reduce
from tests.etcd.differential.connection import Connection
from tests.etcd.differential.programs import HEAD, LONG_TTL_S, Step, program_of
from tests.etcd.differential.runner import messages_in
from tests.etcd.servers import DevCluster

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.ci]

SEEDS = range(50)
CASES_MIN = 10
"""How often the programs must reach each of the required cases."""


def test_random_programs_have_the_same_results(real_etcd: Connection, dev_etcd: DevCluster) -> None:
    cases = Counter[str]()
    for seed in SEEDS:
        with closing(Connection((dev_etcd.with_replica, dev_etcd.without_replica)[seed % 2])) as ostraka:
            if mismatch := compare(program_of(seed), real_etcd, ostraka, cases):
                pytest.fail(
                    f"{reduce(mismatch, real_etcd, ostraka)}\nRepeat with: python -m tests.etcd.differential {seed}"
                )

    assert {name: cases[name] for name in REQUIRED if cases[name] < CASES_MIN} == {}


def reads(count: int) -> list[pb.RequestOp]:
    return [pb.RequestOp(request_range={"key": b"a"})] * count


def puts(count: int, size: int) -> list[pb.RequestOp]:
    return [pb.RequestOp(request_put={"key": b"%d" % number, "value": bytes(size)}) for number in range(count)]


def writes(*spans: bytes, lease: int = 0) -> list[pb.RequestOp]:
    """Return a put for each "KEY", and a delete for each "KEY-" or "KEY-END"."""
    return [
        pb.RequestOp(request_delete_range={"key": key, "range_end": end})
        if dash
        else pb.RequestOp(request_put={"key": key, "lease": lease})
        for key, dash, end in (span.partition(b"-") for span in spans)
    ]


def nested(*operations: pb.RequestOp) -> pb.RequestOp:
    return pb.RequestOp(request_txn={"success": operations})


RARE_PROGRAMS = {
    "orders of writes": [
        Step("LeaseGrant", pb.LeaseGrantRequest(ID=1, TTL=LONG_TTL_S)),
        Step("Txn", pb.TxnRequest(success=writes(b"f", b"c", b"e", b"a", b"d", b"b", b"g"))),
        Step(
            "Txn", pb.TxnRequest(success=[*writes(b"y"), nested(*writes(b"z", b"w", lease=1)), *writes(b"x", lease=1)])
        ),
        Step(
            "Txn", pb.TxnRequest(success=[*writes(b"h", b"c-", b"q-"), nested(*writes(b"e-g")), *writes(b"b-h", b"a")])
        ),
        Step("LeaseRevoke", pb.LeaseId(ID=1)),
        *(
            Step("Watch", pb.WatchRequest(create_request={**keys, "start_revision": HEAD - 3, "prev_kv": True}))
            for keys in ({"key": b"a", "range_end": b"\0"}, {"key": b"d", "range_end": b"y", "filters": [0]})
        ),
    ],
    "numbers of operations": [
        Step("Txn", request)
        for count in (127, 128, 129)
        for request in (
            pb.TxnRequest(success=puts(count, 1)),
            pb.TxnRequest(failure=reads(count)),
            pb.TxnRequest(compare=[pb.Compare(key=b"a")] * count),
            pb.TxnRequest(success=[pb.RequestOp(request_txn={"success": reads(count)})]),
        )
    ],
    "sizes of requests": [
        Step("Put", pb.PutRequest(key=b"a", value=bytes(1_570_000))),
        Step("Put", pb.PutRequest(key=b"a", ignore_value=True, prev_kv=True)),
        Step("Put", pb.PutRequest(key=b"b", value=bytes(1_580_000))),
        Step("Txn", pb.TxnRequest(success=puts(2, 780_000))),
        Step("Txn", pb.TxnRequest(success=puts(2, 790_000))),
        Step("Txn", pb.TxnRequest(success=reads(3))),
    ],
    "unknown compares": [
        Step("Put", pb.PutRequest(key=b"a")),
        *(
            Step("Txn", pb.TxnRequest(compare=[pb.Compare(key=key, result=result, target=target)]))
            for key in (b"a", b"b")
            for result, target in ((9, pb.Compare.MOD), (9, pb.Compare.VALUE), (0, 9), (1, 9))
        ),
    ],
    "odd names and unknown filters": [
        Step("Watch", pb.WatchRequest(create_request={"key": b"", "range_end": b"\0", "filters": [9], "watch_id": -7})),
        Step("LeaseGrant", pb.LeaseGrantRequest(ID=1, TTL=LONG_TTL_S)),
        Step("Lock", pb.LockRequest(name=b"", lease=1)),
        Step("Campaign", pb.CampaignRequest(name=b"\xff/", lease=1)),
        Step("Leader", pb.LeaderRequest(name=b"\xff")),
    ],
}
"""Programs with requests that the generator does not produce."""


@pytest.mark.parametrize("name", RARE_PROGRAMS)
def test_rare_requests_have_the_same_results(name: str, real_etcd: Connection, remote_etcd: Connection) -> None:
    mismatch = compare(RARE_PROGRAMS[name], real_etcd, remote_etcd)
    assert mismatch is None, str(mismatch)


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
