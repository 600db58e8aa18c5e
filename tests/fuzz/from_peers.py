"""The decoders of input from other nodes: frames, hellos, replica messages, entries, layouts, snapshots, responses."""

import asyncio
from contextlib import suppress
from hashlib import sha256
from unittest.mock import Mock

from ostraka._transport import TRANSFER_LEADER
from ostraka.v1 import cluster_pb2
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.base import values
from ostraka_server.base.config import Limits
from ostraka_server.base.values import EMPTY_STATE, NO_BALLOT
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.disk.store import MemoryFactory, Owner, Store, StoreError, complete
from ostraka_server.replica.driver import codec
from ostraka_server.replica.shard import budgets
from ostraka_server.replica.shard.snapshots.messages import Chunk, OfferSnapshot
from ostraka_server.replica.shard.snapshots.sink import Delivery
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.routing.gateway.routing import FIRST_LAYOUT, Layout, MalformedLayout, Shard
from ostraka_server.routing.peers.frames import HEADER_BYTES, FrameReader, MalformedFrame, seal
from ostraka_server.routing.peers.rpc import RpcClient
from ostraka_server.routing.peers.send_queue import Reassembler
from ostraka_server.rules.epochs import encode_seal, next_configuration
from ostraka_server.rules.machine import Machine, UnknownEntry
from ostraka_server.wire import layout_pb2, replica_pb2
from ostraka_server.wire.entry_pb2 import Entry
from tests.fuzz import from_hellos, from_recovery
from tests.fuzz.decoder import Decoder
from tests.fuzz.traffic import Traffic
from tests.rigs.clocks import ManualClock, VirtualClock, virtual_time
from tests.rigs.node.base import connect, hosting
from tests.rigs.node.stepped import Cluster
from tests.server.api.cluster_node import ClusterNode
from tests.server.replica.shard.snapshot_sink import sink_responses
from tests.server.rules.machine.bases import DictBase, apply, empty, flush
from tests.server.rules.machine.commands import delete, entry, put

OWNER = Owner("cluster", "n1", 1)


def decoders(traffic: Traffic) -> list[Decoder]:
    frames = traffic.samples("frame")
    entries = [*traffic.samples("entry"), entry(put(b"a", b"v", prev_kv=True), delete(b"a", b"c", prev_kv=True))]
    transfers = [cluster_pb2.TransferLeaderResponse().SerializeToString(), *traffic.samples("response")]
    pass_on = ("cluster.forwarder:Forwarder.forward",)
    return [
        Decoder(
            "frames", ("peers.frames:parse", "peers.frames:_parse_header"), _frames,
            frames, (MalformedFrame,), share=3,
        ),
        Decoder(
            "frame that is intact", ("peers.frames:parse",), _sealed_frame,
            [frame[HEADER_BYTES:] for frame in frames], (MalformedFrame,), replica_pb2.Frame,
        ),
        Decoder(
            "replica message", ("driver.codec:_parse",), _replica_message,
            traffic.samples("replica"), (codec.MalformedMessage,), replica_pb2.Message, share=40,
        ),
        Decoder("internal request", (), _internal_request, traffic.samples("command"), shape=Command),
        Decoder(
            "response", ("peers.rpc:RpcClient.receive",), _response,
            traffic.samples("command"), (MalformedFrame,), Reply,
        ),
        *from_hellos.decoders(),
        *from_recovery.decoders(),
        Decoder(
            "entry", ("machine.entry:decode_entry", "machine.machine:Machine._execute"), _entry,
            entries, (UnknownEntry,), Entry,
        ),
        Decoder("seal", ("epochs:next_configuration",), _seal, [encode_seal(1, {1: "n1", 2: "n2"})], shape=Entry),
        Decoder(
            "decided command",
            ("machine.machine:Machine._execute", "machine.machine:Machine.prefetch", "shard.budgets:_deletes_ranges"),
            _decided,
            traffic.samples("command"), shape=Command,
        ),
        Decoder(
            "layout", ("gateway.routing:Layout.decode",), _layout, _layouts(), (MalformedLayout,), layout_pb2.Layout
        ),
        Decoder(
            "answer to a transfer passed on", pass_on, _Transfer(),
            transfers, (RequestFailed,), cluster_pb2.TransferLeaderResponse, share=3,
        ),
        Decoder("snapshot", (), _snapshot, [_image()], (StoreError,), share=1),
        Decoder("snapshot in pieces", (), _pieces, _deliveries(), (MalformedFrame,), replica_pb2.Frame, share=2),
    ]  # fmt: skip


def _frames(data: bytes) -> None:
    reader = FrameReader()
    middle = len(data) // 2
    for part in (data[:middle], data[middle:]):
        assert all(isinstance(frame, replica_pb2.Frame) for frame in reader.feed(part))


def _read(body: bytes) -> replica_pb2.Frame:
    """Read a frame body behind a valid header."""
    (frame,) = FrameReader().feed(seal(body))
    return frame


def _sealed_frame(body: bytes) -> None:
    frame = _read(body)
    frame = Reassembler().add(frame.fragment) or frame
    for message in frame.messages:
        with suppress(codec.MalformedMessage):
            codec.decode_all(message)


def _internal_request(data: bytes) -> None:
    """Serve the case as a step of two-phase commit, on a node that knows no leader."""
    clock = ManualClock()
    gateway = Gateway(node="n1", limits=Limits(), clock=clock)
    connect(gateway, hosting({}), clock)
    gateway.serve(replica_pb2.Request(command=data, internal=True), lambda reply: None)


def _response(data: bytes) -> None:
    RpcClient("n2", Mock(), ManualClock()).receive(replica_pb2.Frame(responses=[{"id": 1, "reply": data}]))


def _replica_message(data: bytes) -> None:
    decoded = codec.decode_all(data)
    for each in decoded:
        assert codec.decode(codec.encode(*each)) == each, "the message changed in a round trip"


def _seal(payload: bytes) -> None:
    """Any payload either ends nothing, or names voters that a new seal can name again."""
    if (sealed := next_configuration(1, 5, payload)) is not None:
        ended = sealed.epoch - 1  # A forced seal skips epochs.
        assert ended >= 1 and next_configuration(ended, 5, encode_seal(ended, sealed.voters)) == sealed


def _entry(payload: bytes) -> None:
    """Apply the entry to a flushed and an unflushed machine with the same rows, and compare the results."""
    base = DictBase()
    first, second = Machine(base, EMPTY_STATE), empty()
    for machine in (first, second):
        apply(machine, entry(put(b"a", b"1"), put(b"b", b"2"), put(b"key 1", b"3")))
    flush(first, base)
    base.cold_batches = 1
    assert apply(first, payload) == apply(second, payload)
    assert (first.revision, first.digest) == (second.revision, second.digest)


def _decided(command: bytes) -> None:
    budgets._deletes_ranges(values.Entry(1, NO_BALLOT, entry(command)))
    _entry(entry(command))


def _layouts() -> list[bytes]:
    cut = Layout(2, (Shard(1, 1, b"", b"m"), Shard(2, 2, b"m", b"")))
    return [FIRST_LAYOUT.encode(), cut.encode()]


def _layout(stored: bytes) -> None:
    layout = Layout.decode(stored)
    assert Layout.decode(layout.encode()) == layout
    for key in (b"", b"key", b"\xff" * 9):
        shard = layout.shard_of(key)
        assert shard.start <= key and (not shard.end or key < shard.end), f"no shard holds {key!r}"


class _Transfer:
    """Makes n2 forward a leadership transfer to the leader n1, which responds with the case's bytes."""

    def __init__(self) -> None:
        cluster = Cluster()
        cluster.elect("n1")
        node = ClusterNode(cluster, "n2")
        self._wire, self._admin = node.wire, node.admin

    def __call__(self, answer: bytes) -> None:
        self._wire.response = answer
        self._wire.calls.clear()
        request = cluster_pb2.TransferLeaderRequest(shard=1, node="n3")
        asyncio.run(self._transfer(request))

    async def _transfer(self, request: cluster_pb2.TransferLeaderRequest) -> None:
        call = self._admin.call(TRANSFER_LEADER.path, request, 5.0)
        with suppress(StopIteration):  # The call must complete without suspending.
            call.send(None)
            raise AssertionError("it waits")


def _image() -> bytes:
    factory, machine = MemoryFactory(), empty()
    store = Store.open(factory, OWNER)
    apply(machine, entry(*(put(b"key %d" % number, b"v" * number) for number in range(40))))
    delta = machine.begin_flush()
    assert delta is not None
    store.write(delta)
    return factory.serialize()


def _snapshot(data: bytes) -> None:
    """Open a complete snapshot that has the offered digest, as a damaged or faulty node might send it."""
    image = MemoryFactory().receive()
    image.write(0, data)
    assert complete(image, sha256(data).digest(), OWNER)
    store = Store.open(MemoryFactory(image.read(0, image.size)), OWNER)
    try:
        store.state()
        store.get(b"key 1")
        store.count(b"", None)
        with store.scan(b"", None, values=True) as rows:
            for _ in rows:
                pass
    finally:
        store.close()


def _deliveries() -> list[bytes]:
    """Return a frame with a snapshot offer and its chunks."""
    data = b"no database" * 20
    digest = sha256(data).digest()
    offer = OfferSnapshot(NO_BALLOT, 9, len(data), digest)
    chunks = [Chunk(NO_BALLOT, digest, at, data[at : at + 100]) for at in range(0, len(data), 100)]
    deliveries: list[Delivery] = [offer, *chunks]
    messages = [codec.encode(1, 2, 1, message) for message in deliveries]
    return [replica_pb2.Frame(messages=messages).SerializeToString()]


def _pieces(body: bytes) -> None:
    """Deliver the offers and chunks of a frame in order, from a known replica."""
    frame = _read(body)
    deliveries: list[Delivery] = []
    for data in frame.messages:
        with suppress(codec.MalformedMessage):
            *_, message = codec.decode(data)
            if isinstance(message, OfferSnapshot | Chunk):
                deliveries.append(message)

    @virtual_time
    async def receive(clock: VirtualClock) -> None:
        await sink_responses(clock, *deliveries)

    receive()
