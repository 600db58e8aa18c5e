"""A watcher process that a test can stop: `python -m tests.e2e.workloads.watcher ENDPOINT PREFIX EVENTS`.

It prints an empty line once the watch has started, and the revisions of its events as JSON once it has them all.
"""

import json
import sys
from itertools import islice

from ostraka import Client

if __name__ == "__main__":
    endpoint, prefix, events = sys.argv[1:]
    with Client(endpoint, balancer={endpoint: 1e9}) as client, client.watch(prefix=prefix) as watch:
        watch.poll(0.1)  # This sends the request that will be waiting when the process is stopped.
        sys.stdout.write("\n")
        sys.stdout.flush()
        sys.stdout.write(json.dumps([event.revision for event in islice(watch, int(events))]))
