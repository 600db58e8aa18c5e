"""A job queue whose workers record each result exactly once, retry failures, and set a hopeless job aside.

Start a cluster with `make run`, or set OSTRAKA_ENDPOINTS to "host:port,..." to use another one. The workers here are
threads, but they could be processes on different machines.
"""

import json
from concurrent.futures import ThreadPoolExecutor

from ostraka import Client, Job, JobLost, OutcomeUnknown, Queue, QueueEmpty, Retryable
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


def work(queue: Queue) -> None:
    """Process jobs until none is left."""
    while True:
        try:
            with queue.take(timeout=0.5) as job:  # If the block raises or the worker dies, the job is delivered again.
                charge(job)
        except (ConnectionError, ValueError, JobLost) as error:
            print(f"the job has failed: {error}")
        except QueueEmpty:
            if not queue.size():  # This includes the jobs that are waiting for their next attempt.
                return
        except (Retryable, OutcomeUnknown) as error:  # A job that was not acknowledged is delivered again.
            print(f"the cluster did not respond, so the worker tries again: {error}")


with Client.from_env() as client, ThreadPoolExecutor() as threads:
    client.delete(prefix="billing/")
    orders = client.queue("orders", backoff=(0.1, 5), max_deliveries=3)
    for number in range(1, 6):
        orders.put(json.dumps({"id": number, "amount": 10 * number}), key=f"order/{number}")
    orders.put("not JSON")
    for worker in [threads.submit(work, orders) for _ in range(3)]:
        worker.result()
    for kv in client.range(prefix="billing/"):
        print(kv.key.decode(), "=", kv.text)
    for failed in orders.jobs("failed"):
        print(f"set aside after {failed.attempts} attempts: {failed.text}")
        orders.delete(failed.id)
    print("jobs left:", orders.size())
