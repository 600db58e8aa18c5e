"""A range whose response is built in several parts."""

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.replica.calls.call import NODE
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.clocks import VirtualClock
from tests.server.api.etcd.http.json_node import JsonNode
from tests.server.api.etcd.lone_services import ALL

MIB = 1 << 20
RANGE = "/etcdserverpb.KV/Range"
EVERYTHING = etcd.RangeRequest(**ALL).SerializeToString()
VALUES = [bytes([number]) * MIB for number in range(4)]


def filled(clock: VirtualClock) -> JsonNode:
    node = JsonNode(clock)
    for number, value in enumerate(VALUES):
        node.send(NODE, Command(put={"key": b"%d" % number, "value": value}))
    return node


def values_in(encoded: bytes) -> list[bytes]:
    return [each.value for each in etcd.RangeResponse.FromString(encoded).kvs]
