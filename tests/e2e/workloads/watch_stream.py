"""A consumer of the Watch RPC that uses only the generated stubs, as a program in another language would."""

import grpc

from ostraka._protocol.values import Event, KeyValue
from ostraka.v1 import watch_pb2
from ostraka.v1.watch_pb2_grpc import WatchStub


def open_channel(endpoint):
    """Open a connection of its own. Its flow control window is fixed, so an unread stream fills it quickly."""
    options = (("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0))
    return grpc.aio.insecure_channel(endpoint, options=options)


def watch_prefix(channel, prefix, **options):
    """Start the RPC for a prefix, with the given fields of `WatchRequest`."""
    end = prefix[:-1] + bytes([prefix[-1] + 1])
    return WatchStub(channel).Watch(watch_pb2.WatchRequest(key=prefix, range_end=end, **options))


async def read_batch(call):
    """Read the responses up to the next one that is not a fragment. Return their events and its position."""
    events = []
    while True:
        response = await call.read()
        assert response is not grpc.aio.EOF, "the stream ended without an error"
        assert response.HasField("position") != response.fragment, "only a fragment has no position"
        events += map(_event, response.events)
        if not response.fragment:
            return events, response.position


def _event(event):
    kind, kv, prev = "delete" if event.kind == watch_pb2.Event.DELETE else "put", event.kv, None
    if event.HasField("prev_kv"):
        prev = KeyValue(*(getattr(event.prev_kv, name) for name in KeyValue._fields))
    return Event(kind, kv.key, kv.value, kv.mod_revision, kv.create_revision, kv.version, kv.lease, prev)
