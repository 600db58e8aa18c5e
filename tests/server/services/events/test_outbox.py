"""A node keeps an observation until its replica shows that the log has processed it, or would reject it."""

from types import SimpleNamespace

import pytest

from ostraka.v1.events_pb2 import ClusterEvent
from ostraka_server.services.events.outbox import Outbox
from ostraka_server.wire.events_pb2 import EventHead

NODE, OTHER = 1, 2


@pytest.mark.parametrize(
    ("accepted", "is_processed", "is_kept"),
    [(5, False, True), (6, False, False), (4, False, True), (4, True, False)],
    ids=["same head", "another witness", "replica behind after a power loss", "rejected after a recovery"],
)
def test_an_observation_of_the_cluster_is_dropped_only_for_a_later_head(accepted, is_processed, is_kept):
    outbox = Outbox(NODE, "0.8.0", SimpleNamespace(events=lambda: ""), clock=None)
    outbox.add(ClusterEvent(kind="node_down", time_ms=1000), {"down/3": "down"}, follows=5)
    sequences = {NODE: outbox.pending[0].sequence} if is_processed else {}

    outbox.acknowledge(EventHead(cluster_observations=accepted, cluster_observer=OTHER, sequences=sequences))
    assert bool(outbox.pending) == is_kept
