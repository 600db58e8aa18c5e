"""Read past revisions, read with bounded staleness, and compact the history.

Start a cluster with `make run`, or set OSTRAKA_ENDPOINTS to "host:port,..." to use another one.
"""

import os

from ostraka import Client, Compacted

ENDPOINTS = os.environ.get("OSTRAKA_ENDPOINTS", "127.0.0.1:7401").split(",")

with Client(ENDPOINTS) as client:
    for price in (10, 12, 9):
        put = client.put("prices/bread", str(price))
        client.put("prices/milk", str(price // 2))
    last = put.revision

    # Each write increments the shard's revision. Old revisions stay readable for one hour by default.
    before = client.get("prices/bread", revision=last - 2)
    now = client.get("prices/bread")
    assert before is not None
    assert now is not None
    print("bread was", before.value.decode(), "and is", now.value.decode())

    # All pages of a range show the same revision, so the loop does not see its own puts.
    scan = client.range(prefix="prices/", page_size=1)
    for kv in scan:
        print("page:", kv.key.decode(), kv.value.decode())
        client.put("prices/milk", "99")

    # With max_staleness, a node can respond without contacting the leader. min_revision ensures that the response
    # includes this client's last write.
    recent = client.read("prices/bread", max_staleness=2.0, min_revision=last)
    assert recent.kv is not None
    print(f"bread is still {recent.kv.value.decode()}, as of {recent.staleness} s ago at most")

    # Discard the cluster's history up to now. A position works with any number of shards.
    client.compact(client.position())
    try:
        client.get("prices/bread", revision=last - 2)
    except Compacted as error:
        print("compacted: the oldest revision that can be read is", error.compact_revision)
    client.delete(prefix="prices/")
