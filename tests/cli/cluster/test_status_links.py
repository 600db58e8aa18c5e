"""`ostraka status --links` shows the round trip and the backlog of each link."""

import json

from tests.cli.scripted_cluster import cluster as cluster


def test_links_with_a_problem_come_first_and_missing_nodes_are_named(cluster, client):
    before = cluster("status").out
    status = client.statuses["h:7401"]
    status.links.add(node="n10", up=True, round_trip_ms=0.214)
    status.links.add(node="n2", up=True, unsent_bytes=100)
    status.links.add(node="n4", up=True, round_trip_ms=120.26, unsent_bytes=3 << 20)
    status.links.add(node="n3")
    assert cluster("status").out == before

    outcome = cluster("status", "--links")
    assert [line.split() for line in outcome.out.decode().splitlines()[-4:]] == [
        ["n1", "n3", "down", "unknown", "0", "KiB"],
        ["n1", "n4", "busy", "120.3", "ms", "3,072", "KiB"],
        ["n1", "n2", "up", "unknown", "1", "KiB"],
        ["n1", "n10", "up", "0.2", "ms", "0", "KiB"],
    ]
    assert b"The links from n2, n3 are missing" in outcome.err

    first, *_ = json.loads(cluster("status", "--json").out)["nodes"][0]["links"]
    assert first == {"node": "n10", "up": True, "round_trip_ms": 0.214, "unsent_bytes": 0}
