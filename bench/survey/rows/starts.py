"""Starts of nodes and of the test kit. The wall time of a restart includes the delay of the nodes' supervisor."""

import os
import signal
import sys

from bench.survey.catalog import CONSTANT, ETCD, LINEAR, row
from bench.survey.side import Side, run, until
from bench.survey.stopwatch import CLIENT

TESTS = """
import sys
from ostraka.testing import Cluster
with Cluster() as cluster:
    for _ in range(int(sys.argv[1])):
        cluster.client().put("a", "1")
        cluster.reset()
"""


def _restart(side: Side, keys: int, nodes: int) -> None:
    side.fill(side.items(keys))
    stopwatch = side.nodes.stopwatch
    killed = stopwatch.pids[:nodes]
    with side.reading():
        for pid in killed:
            os.kill(pid, signal.SIGKILL)
        until(lambda: set(stopwatch.pids).isdisjoint(killed))
        side.nodes.wait_until_ready()
    stopwatch.figures[CLIENT] = 0  # This process has only polled.


@row(3000, CONSTANT, ETCD, new_cluster=True)
def one_killed_node(side: Side, keys: int) -> None:
    _restart(side, keys, 1)


@row(3000, CONSTANT, ETCD, new_cluster=True)
def all_killed_nodes(side: Side, keys: int) -> None:
    _restart(side, keys, 3)


@row(3, LINEAR)
def tests_with_the_kit(side: Side, tests: int) -> None:
    """The kit's nodes count as the client."""
    run(sys.executable, "-c", TESTS, 0)  # This writes the bytecode files.
    with side.reading():
        run(sys.executable, "-c", TESTS, tests)
