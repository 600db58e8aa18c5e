"""A service that runs on several machines, of which only the elected leader does the periodic work.

Start a cluster with `make run`, or set OSTRAKA_ENDPOINTS to "host:port,..." to use another one. Without arguments, the
program leads for three runs and exits. With a name, it keeps running. Start it in two terminals:

    python examples/leader_election.py host-1
    python examples/leader_election.py host-2

Stop the leader with Ctrl-C, and the other instance takes over immediately. After `kill -9` or Ctrl-Z, it takes over
when the leadership expires. If you then resume the suspended instance, it cannot write, and campaigns again.
"""

import sys
import time
from contextlib import suppress
from itertools import count

from ostraka import Client, LockNotOwnedError, OutcomeUnknown, Retryable

NAME = sys.argv[1] if sys.argv[1:] else "demo"
RUNS = count() if sys.argv[1:] else range(3)

with Client.from_env() as client, suppress(KeyboardInterrupt):
    while True:
        print(NAME, "is a candidate", flush=True)
        try:
            # The block waits for the leadership. It expires 3 seconds after this process stops renewing it.
            with client.election("scheduler", value=NAME, timeout=3):
                for _ in RUNS:
                    # The cluster rejects this write if another instance has become the leader.
                    run = client.increment("scheduler/runs")
                    print(NAME, "leads, and starts run", run, flush=True)
                    time.sleep(0.2)
            break
        except (LockNotOwnedError, Retryable, OutcomeUnknown) as error:
            print(NAME, "steps down:", error, flush=True)
