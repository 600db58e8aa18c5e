"""The number of the next shard is published before a split needs it, and no number is used twice."""

from ostraka_server.routing.gateway.routing import LAYOUT_KEY, SYSTEM_GROUP, Layout
from ostraka_server.services.cluster.layout_publisher import LayoutPublisher
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.node.stepped import SteppedNode


def publishing(clock: VirtualClock) -> tuple[SteppedNode, LayoutPublisher]:
    node = SteppedNode(clock)
    return node, LayoutPublisher(node.groups[SYSTEM_GROUP], node.local.table, clock)


def published(node: SteppedNode) -> Layout:
    row = node.groups[SYSTEM_GROUP].machine.get(LAYOUT_KEY)
    assert row is not None
    return Layout.decode(row.value)


@virtual_time
async def test_each_shard_has_a_number_for_its_next_split(clock: VirtualClock) -> None:
    node, publisher = publishing(clock)
    assert publisher.next_number(1) == 0, "nothing is published yet"
    publisher.publish()
    assert publisher.next_number(1) == 2
    assert node.groups[1].proposer.split(2, b"m")
    assert publisher.next_number(1) == publisher.next_number(2) == 0, "the earlier number has been used"
    publisher.publish()
    assert (publisher.next_number(1), publisher.next_number(2)) == (3, 4)
    assert [shard.start for shard in published(node).shards] == [b"", b"m"]
    assert publisher.next_number(7) == 0


@virtual_time
async def test_a_layout_is_published_once(clock: VirtualClock) -> None:
    node, publisher = publishing(clock)
    publisher.publish()
    revision = node.groups[SYSTEM_GROUP].machine.revision
    for _ in range(3):
        publisher.publish()
    assert node.groups[SYSTEM_GROUP].machine.revision == revision
