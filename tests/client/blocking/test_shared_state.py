"""State that threads share, under the interleavings of a free-threaded interpreter.

There, another thread can change a set or dict while `tuple` or `list` iterates over it. Only `copy` is atomic.
"""

import random

from ostraka import Client
from ostraka._blocking.call import BlockingCall
from ostraka._core.leases.waits import CancellableWaits
from ostraka._core.routing.nodes import Nodes
from ostraka._core.routing.policies import SmoothWeighted, WeightedByLoad
from ostraka.balancing import Endpoint
from ostraka.v1.cluster_pb2 import Member
from tests.client.internals import link_of
from tests.rigs.transport.cluster import FakeCluster


def contended(container):
    """Return a copy of a set or dict that another thread changes during every iteration."""

    def changed(_):
        raise RuntimeError("changed size during iteration")

    kind = type(container)
    methods = dict.fromkeys(("__iter__", "values", "items"), changed)
    atomic_copy = set.copy if kind is set else lambda self: dict(dict.items(self))
    return type("Contended", (kind,), {**methods, "copy": atomic_copy})(container)


def test_a_call_begins_while_other_threads_begin_and_end_theirs():
    with Client("a1:1", _transport=FakeCluster(1)) as client:
        link_of(client)._in_flight = in_flight = contended({BlockingCall(None)})
        in_flight.copy = None  # The cost of a call must not depend on the number of other calls.
        assert client.put("key", "").revision == 2


def test_weights_are_updated_while_another_thread_picks():
    policy, endpoints = WeightedByLoad(random.Random(1)), [Endpoint("a1:1")]
    policy._offered = contended({})
    assert policy.pick(endpoints, 0.0) is endpoints[0]


def nodes_of(*addresses):
    nodes = Nodes(["seed:1"], SmoothWeighted(rng := random.Random(1)), rng, weights={})
    nodes.learn([Member(node=address, client_address=address) for address in addresses])
    return nodes


def test_a_snapshot_is_taken_while_the_loop_adds_a_node():
    nodes = nodes_of("a1:1")
    nodes._all = contended(nodes._all)
    assert [each.address for each in nodes.snapshot(0.0)] == ["a1:1", "seed:1"]


def test_a_thread_chooses_another_node_while_the_loop_removes_one():
    nodes = nodes_of("a1:1")
    nodes._members = ("removed:1", "a1:1")  # The thread has read the old members, and reads the new endpoints.
    assert nodes.another(()).address == "a1:1"


def test_a_pick_during_an_ejection_does_not_keep_the_node_in_use():
    class Ejecting(frozenset):
        def __contains__(self, address):
            if address == "a2:1":
                nodes.eject("a1:1", 0.0, "connection refused", reachable=False)
            return super().__contains__(address)

    nodes, voters = nodes_of("a1:1", "a2:1"), Ejecting({"a1:1", "a2:1"})
    nodes.pick(0.0, voters)
    assert {nodes.pick(0.0, frozenset(voters)).address for _ in range(4)} == {"a2:1"}


def test_waits_are_cancelled_while_the_loop_begins_another():
    waits = CancellableWaits()
    waits._interrupts = contended({})
    waits.cancel()
    assert waits.cancellations == 1
