"""A job queue whose worker records each result exactly once, retries failures, and sets a hopeless job aside.

Start a cluster with `make run`, or set OSTRAKA_ENDPOINTS to "host:port,..." to use another one. The worker here has
three threads, and more workers could run on other machines.
"""

import json
import logging
import sys

from ostraka import Client, Job
from ostraka.txn import Increment, Put


def charge(job: Job) -> None:
    """Process one order. The payment service fails the first time that it sees order 3."""
    order = job.json()  # This raises ValueError in every attempt if the job is not JSON.
    if order["id"] == 3 and job.deliveries == 1:
        raise ConnectionError("the payment service is down")
    # These writes are atomic with the acknowledgement. A payment itself can be repeated, so it must be idempotent.
    job.ack(
        Put(f"billing/orders/{order['id']}", f"paid on delivery {job.deliveries}"),
        Increment("billing/total", order["amount"]),
    )


logging.basicConfig(stream=sys.stdout, format="%(levelname)s: %(message)s")  # The worker logs each failure.
with Client.from_env() as client:
    client.delete(prefix="billing/")
    orders = client.queue("orders", backoff=(0.1, 5), max_deliveries=3)
    for number in range(1, 6):
        orders.put(json.dumps({"id": number, "amount": 10 * number}), key=f"order/{number}")
    orders.put("not JSON")
    # A permanent worker calls `run` once, without `burst`. This one ends when no job waits for another attempt.
    while orders.size():
        orders.run(charge, concurrency=3, time_limit=60, burst=True)
    for kv in client.range(prefix="billing/"):
        print(kv.key.decode(), "=", kv.text)
    for failed in orders.jobs("failed"):
        print(f"set aside after {failed.attempts} attempts: {failed.text}")
        orders.delete(failed.id)
    print("jobs left:", orders.size())
