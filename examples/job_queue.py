"""A job queue whose workers record each result exactly once, even if a job has to be delivered again.

Start a cluster with `make run`, or set OSTRAKA_ENDPOINTS to "host:port,..." to use another one. The workers here are
threads, but they could be processes on different machines.
"""

import json
from concurrent.futures import ThreadPoolExecutor

from ostraka import Client, Job, JobLost, OutcomeUnknown, Queue, QueueEmpty, Retryable
from ostraka.txn import Increment, Put


def charge(job: Job) -> None:
    """Process one order. The payment service fails the first time that it sees order 3."""
    order = job.json()
    if order["id"] == 3 and job.deliveries == 1:
        raise ConnectionError("the payment service is down")
    # These writes are atomic with the acknowledgement. A payment itself can be repeated, so it must be idempotent.
    job.ack(
        Put(f"billing/orders/{order['id']}", f"paid on delivery {job.deliveries}"),
        Increment("billing/total", order["amount"]),
    )


def work(queue: Queue) -> None:
    """Process jobs until the queue has been empty for a second."""
    while True:
        try:
            with queue.take(timeout=1) as job:  # If the block raises or the worker dies, the job is delivered again.
                charge(job)
        except (ConnectionError, JobLost) as error:
            print(f"the job will be retried: {error}")
        except QueueEmpty:
            return
        except (Retryable, OutcomeUnknown) as error:  # A job that was not acknowledged is delivered again.
            print(f"the cluster did not respond, so the worker tries again: {error}")


with Client.from_env() as client, ThreadPoolExecutor() as threads:
    client.delete(prefix="billing/")
    orders = client.queue("orders")
    for number in range(1, 6):
        orders.put(json.dumps({"id": number, "amount": 10 * number}))
    for worker in [threads.submit(work, orders) for _ in range(3)]:
        worker.result()
    for kv in client.range(prefix="billing/"):
        print(kv.key.decode(), "=", kv.text)
    print("jobs left:", orders.size())
