"""Decoders for the receipts of jobs, and for the takes that one node forwards to another."""

from unittest.mock import Mock

from ostraka._aio.queue.messages import parse_receipt
from ostraka._protocol.queue_keys import Entry, Keys
from ostraka._transport import TransportError
from ostraka.v1.common_pb2 import NO_LEADER
from ostraka.v1.queue_pb2 import JobReceipt
from ostraka_server.services.queues.queues import Queues
from ostraka_server.wire.queue_pb2 import ForwardedTake
from tests.fuzz.decoder import Decoder

_KEYS = Keys("a/b")
_RETRY = {"backoff_min_ms": 1, "backoff_max_ms": 2, "max_deliveries": 3}


def decoders() -> list[Decoder]:
    jobs = _KEYS.job(1), _KEYS.ready(Entry(7, 1000, 2, 1, key=b"k/claim"))
    receipts = [JobReceipt(queue=b"a/b", key=key, version=2, owner=b"1", lease=1, retry=_RETRY) for key in jobs]
    take = ForwardedTake(take={"queue": b"a/b", "id": 1, "holder": "host:1", "retry": _RETRY}, actor={"user": "ann"})
    return [
        Decoder(
            "job receipt",
            ("ostraka._aio.queue.messages:parse_receipt",),
            _receipt,
            [each.SerializeToString() for each in receipts],
            (ValueError,),
            JobReceipt,
        ),
        Decoder(
            "forwarded take",
            ("queues.queues:Queues.serve_peer",),
            _forwarded_take,
            [take.SerializeToString()],
            (TransportError,),
            ForwardedTake,
        ),
    ]


def _receipt(data: bytes) -> None:
    receipt, keys = parse_receipt(data)
    assert receipt.key.startswith(keys.jobs)


def _forwarded_take(data: bytes) -> None:
    """Validate a take on a node that knows no leader. `test_peer_rpcs.py` has nodes execute random takes."""
    queues = Queues("n1", Mock(rejection=None), Mock(), Mock(), {}, Mock())
    try:
        queues.serve_peer(data, 1.0).send(None)
    except TransportError as failed:
        if failed.error.detail.reason != NO_LEADER:
            raise
