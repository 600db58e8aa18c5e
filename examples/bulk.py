"""Write many keys from many threads. The threads share one client, which batches their calls.

Start a cluster with `make run`, or set OSTRAKA_ENDPOINTS to "host:port,..." to use another one.
"""

import os
from concurrent.futures import ThreadPoolExecutor
from time import perf_counter

from ostraka import Client

ENDPOINTS = os.environ.get("OSTRAKA_ENDPOINTS", "127.0.0.1:7401").split(",")
THREADS = 50
RECORDS = 2000

with Client(ENDPOINTS) as client, ThreadPoolExecutor(THREADS) as threads:

    def put(number: int) -> None:
        client.put(f"bulk/{number:06}", f"record {number}")

    began = perf_counter()
    for _ in threads.map(put, range(RECORDS)):
        pass
    seconds = perf_counter() - began
    print(f"{RECORDS} puts by {THREADS} threads: {RECORDS / seconds:.0f} puts/s")
    print("counted:", client.count(prefix="bulk/"))
    # A serializable read uses one node's local state, so it can miss the latest puts.
    print("serializable count:", client.count(prefix="bulk/", serializable=True))
    client.delete(prefix="bulk/", atomic=False)
