"""Read a range one page at a time. Each page starts after the last key of the previous page.

Start a cluster with `make run`, or set OSTRAKA_ENDPOINTS to "host:port,..." to use another one.
"""

import os

from ostraka import Client

ENDPOINTS = os.environ.get("OSTRAKA_ENDPOINTS", "127.0.0.1:7401").split(",")
PAGE_SIZE = 4

with Client(ENDPOINTS) as client:
    for hour in range(24):
        client.put(f"visits/2026-05-01T{hour:02}", str(hour * hour % 7))

    # Keys are sorted by their bytes, so this range runs from 08:00 up to, but not including, 18:00.
    start, end = b"visits/2026-05-01T08", b"visits/2026-05-01T18"
    while page := list(client.range(start, end, limit=PAGE_SIZE)):
        print("page:", *(f"{kv.key.decode()}={kv.value.decode()}" for kv in page))
        start = page[-1].key + b"\0"  # The smallest key that sorts after the last one.

    print("all day:", client.count(prefix="visits/2026-05-01"))
    client.delete(prefix="visits/")
