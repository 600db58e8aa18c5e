"""A crash at every crash point of a node's replacement: `python -m tests.simulation.stack.scenarios.move_sweep`.

A first run counts the crash points that each host reaches between the request and the end of the change. Each further
run crashes one host at one of them. Unlike in `crash_sweep.py`, every occurrence of a crash point counts separately,
because the same disk operation means something else before and after a seal.
"""

import argparse
import json
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from random import Random, SystemRandom

from ostraka.errors import ChangeRejected, OutcomeUnknown, Retryable
from tests.simulation.faults import Fault
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.crash_trigger import ANYTHING
from tests.simulation.stack.simulator.host import Host

KEYS = "a", "z"
DOWN_S = 0.01, 0.3, 2.0
CHANGED_WITHIN_S = 30.0


@dataclass(frozen=True, slots=True)
class Crash:
    """The host with this number crashes at its Nth crash point after the request."""

    seed: int
    host: int
    point: int


def crashes(seed: int) -> list[Crash]:
    """Return a crash for every crash point of the seed's replacement."""
    reached: dict[int, int] = {}
    run(partial(_replace_a_node, Crash(seed, 0, 0), reached), seed=seed)
    return [Crash(seed, host, point) for host, points in reached.items() for point in range(1, points + 1)]


def survive(crash: Crash) -> None:
    """Replace a node despite the crash. Raises an exception if the change does not finish, or if a checker fails."""
    trace = run(partial(_replace_a_node, crash, {}), seed=crash.seed)
    assert trace.counts[Fault.CRASH_AT_BOUNDARY], "the crash point was not reached"


async def _replace_a_node(crash: Crash, reached: dict[int, int], cluster: Cluster) -> None:
    """Replace the leader of two shards. Afterwards, the new node and one other node must serve all keys."""
    client, old, new, random = cluster.client(timeout=10), cluster.must_lead, cluster.join(), Random(repr(crash))
    await client.split("m")
    for key in KEYS:
        await client.put(key, key)
    await cluster.until(lambda: all(host.up.node.roster.applicants for host in cluster.admitted), 5.0)
    before = {host: host.crash_trigger.reached for host in cluster.nodes}
    for host in cluster.nodes:
        if host.number == crash.host:
            host.crash_trigger.set(ANYTHING, random, loses_power=random.random() < 0.5, passes=crash.point)
            host.on_crash_point = partial(cluster.after, random.choice(DOWN_S), partial(_restart, cluster, host))
    end = cluster.now + CHANGED_WITHIN_S
    while True:
        try:
            await client.replace_node(old.name, new.name, wait_timeout=CHANGED_WITHIN_S)
            break
        except OutcomeUnknown, Retryable, ChangeRejected:
            assert cluster.now < end, "the change does not finish"
            await cluster.sleep(0.2)
    reached.update({host.number: host.crash_trigger.reached - points for host, points in before.items()})
    for host in cluster.nodes:
        host.crash_trigger.spare()
    cluster.retire(old)
    cluster.retire(cluster.nodes[0])
    assert [(await client.put(key, "", prev=True)).prev.value for key in KEYS] == [key.encode() for key in KEYS]


def _restart(cluster: Cluster, host: Host) -> None:
    if host.life is None and host in cluster.nodes:
        host.start()


def _failure(crash: Crash) -> str:
    try:
        survive(crash)
    except Exception as error:
        return f"{crash}: {error!r}\n"
    return ""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.stack.scenarios.move_sweep", description=__doc__)
    parser.add_argument("--seed", type=int, default=SystemRandom().randrange(1 << 40), help="the seed of all runs")
    parser.add_argument("--every", type=int, default=1, metavar="N", help="try only every Nth crash point")
    parser.add_argument("--processes", type=int, help="the number of worker processes (default: one per core)")
    options = parser.parse_args()
    found = crashes(options.seed)[:: options.every]
    with ProcessPoolExecutor(options.processes, multiprocessing.get_context("spawn")) as pool:
        failures = [failure for failure in pool.map(_failure, found) if failure]
    sys.stdout.writelines(failures)
    figures = {"crash points": len(found), "failures": len(failures)}
    sys.stdout.write(json.dumps({"passed": not failures, "figures": figures}) + "\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
