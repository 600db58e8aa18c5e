"""The sample of a busy shard's requests: its size, and the weight of each kind of request."""

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.shard.request_sample import KEYS_MAX, RequestSample
from tests.server.rules.machine.commands import put, puts


def call(command: Command) -> Call:
    return Call(command.SerializeToString(), command, 0.0, lambda reply: None)


def test_each_key_has_the_same_weight_whatever_its_request() -> None:
    sample = RequestSample()
    sample.interval = 10
    writes = [*[call(put(b"single"))] * 20, call(puts(*[(b"batched", b"")] * 20))]
    scan = call(Command(range={"key": b"a", "range_end": b"z"}))
    for _ in range(100):
        sample.add_writes(writes)
        sample.add_read(scan, Reply(range={"kvs": [{"key": b"scanned"}] * 20}))

    keys = sample.take()
    assert all(150 < keys.count(key) < 250 for key in (b"single", b"batched", b"scanned"))
    assert sample.take() == []


def test_a_shorter_interval_takes_effect_immediately_and_the_size_is_bounded() -> None:
    sample = RequestSample()
    sample.interval = 1e9
    sample.add_writes([call(put(b"a"))])
    sample.interval = 1
    sample.add_writes([call(put(b"a"))] * 2 * KEYS_MAX)
    assert len(sample.take()) == KEYS_MAX
