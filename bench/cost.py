"""Measures the CPU time per request in the client and in each node. It limits throughput once the cores are busy.

The benchmark starts three nodes and keeps 500 requests in flight, for one operation at a time. Deletes represent all
small writes other than plain puts; most of them find no key.
"""

from __future__ import annotations

import json
import os
import resource
import statistics
import sys
from pathlib import Path

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from bench.trial import Trial

CALLERS = 500
OPERATIONS = ("put", "get", "delete")


def measure(cluster: Cluster, operation: str, seconds: float, callers: int = CALLERS) -> list[float]:
    """Return the CPU time per request in microseconds: the client's, then each node's with the busiest first."""
    load, idle = Trial(operation, callers, seconds, warm_up_seconds=0.0), Trial(operation, 1, 0.1, warm_up_seconds=0.0)
    _, startup_s = _run(cluster, idle)
    before = {pid: cpu_s(pid) for pid in cluster.pids}
    requests, client_s = _run(cluster, load)
    nodes = sorted((cpu_s(pid) - earlier for pid, earlier in before.items()), reverse=True)
    return [1e6 * each / requests for each in (client_s - startup_s, *nodes)]


def _run(cluster: Cluster, trial: Trial) -> tuple[float, float]:
    """Return the number of successful requests, and the load generator's CPU time in seconds."""
    before = _children_s()
    return cluster.run(trial, "--no-fill").operations_per_s * trial.seconds, _children_s() - before


def _children_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def cpu_s(pid: int) -> float:
    """Return the user and system CPU time of a process: fields 14 and 15 of its `stat` file, see proc(5)."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def costs(directory: Path, rounds: int, seconds: float) -> dict[str, list[float]]:
    """Return the medians of `measure` for each operation, on a temporary cluster below `directory`."""
    measured: dict[str, list[list[float]]] = {operation: [] for operation in OPERATIONS}
    with clusters.temporary(parent=directory) as cluster:
        for _ in range(rounds):
            for operation, costs_us in measured.items():
                costs_us.append(measure(cluster, operation, seconds))
    return {name: [statistics.median(each) for each in zip(*found, strict=True)] for name, found in measured.items()}


def main() -> None:
    parser = comparison.parser("cost", __doc__, rounds=5, seconds=5.0)
    parser.add_argument("--directory", type=Path, default=Path("build"), help="where the nodes keep their data")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    found = costs(options.directory, options.rounds, options.seconds)
    print(json.dumps({f"{operation} us": list(map(round, costs_us)) for operation, costs_us in found.items()}))


if __name__ == "__main__":
    main()
