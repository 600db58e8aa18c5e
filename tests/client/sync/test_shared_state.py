"""State that threads share, under the interleavings of a free-threaded interpreter.

There, another thread can change a set or dict while `tuple` or `list` iterates over it. Only `copy` is atomic.
"""

from __future__ import annotations

import random

from ostraka import Client
from ostraka._leases.waits import Waits
from ostraka._routing.policies import WeightedByLoad
from ostraka._sync.call import Call
from ostraka.balancing import Endpoint
from tests.client.fake_cluster import FakeCluster


def contended(container):
    """Return a copy of a set or dict that another thread changes during every iteration."""

    def changed(_):
        raise RuntimeError("changed size during iteration")

    kind = type(container)
    methods = dict.fromkeys(("__iter__", "values", "items"), changed)
    atomic_copy = set.copy if kind is set else lambda self: dict(dict.items(self))
    return type("Contended", (kind,), {**methods, "copy": atomic_copy})(container)


def test_a_call_begins_while_other_threads_begin_and_end_theirs():
    with Client("a1:1", _transport=FakeCluster(1)) as client, (other := Call(None)).attended:
        client._portal._link._in_flight = contended({other})
        assert client.put("key", "").revision == 2


def test_weights_are_updated_while_another_thread_picks():
    policy, endpoints = WeightedByLoad(random.Random(1)), [Endpoint("a1:1")]
    policy._offered = contended({})
    assert policy.pick(endpoints, 0.0) is endpoints[0]


def test_waits_are_cancelled_while_the_loop_begins_another():
    waits = Waits()
    waits._interrupts = contended({})
    waits.cancel()
    assert waits.cancellations == 1
