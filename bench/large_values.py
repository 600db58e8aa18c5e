"""Compares overwrites of large values on loopback with etcd and with other versions: the rate and the CPU time.

    python -m bench.large_values tests/upgrade/level-13/*.whl

With --copies, it counts the bytes that the three nodes copy in user space for each byte of a value. That needs a C
compiler, and slows the nodes down.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench import clusters, comparison
from bench.clusters import Cluster, System
from bench.comparison import ETCD, OSTRAKA, RATE, Sample
from bench.options import count
from bench.trial import Trial

CPU = "nodes us"
COPIES = "bytes copied per byte"

_FLUSH_INTERVAL_S = 2
"""It is longer than a node needs to reach the size at which it flushes anyway, so it affects only the last flush."""


class CopyCounter:
    """Counts the large copies of all nodes that have `count_copies.c` preloaded."""

    def __init__(self, directory: Path) -> None:
        self._library = directory / "count_copies.so"
        self._counter = directory / "counter"
        self._counter.write_bytes(bytes(8))
        source = Path(__file__).with_name("count_copies.c")
        subprocess.run(["cc", "-O2", "-fno-builtin", "-shared", "-fPIC", "-o", self._library, source], check=True)

    def preloaded(self, system: System) -> System:
        system = clusters.with_variable(system, f"LD_PRELOAD={self._library}")
        return clusters.with_variable(system, f"COPIED_BYTES_FILE={self._counter}")

    def read(self) -> int:
        return int.from_bytes(self._counter.read_bytes(), sys.byteorder)


def measure(trial: Trial, counter: CopyCounter | None, cluster: Cluster) -> Sample:
    cpu_s = cluster.cpu_s()
    copied_bytes = counter.read() if counter else 0
    rate = cluster.run(trial).operations_per_s
    time.sleep(_FLUSH_INTERVAL_S + 0.5)  # Otherwise the next side would pay for this side's last flush.

    puts = rate * trial.seconds
    if counter:
        return {COPIES: (counter.read() - copied_bytes) / (puts * trial.value_bytes)}
    return {RATE: rate, CPU: 1e6 * (cluster.cpu_s() - cpu_s) / puts}


def main() -> None:
    parser = comparison.parser("large_values", __doc__, rounds=5, seconds=6.0)
    parser.add_argument("others", nargs="*", help="checkouts or wheels of other versions")
    parser.add_argument("--value-bytes", type=count, default=50_000, help="(default: %(default)s)")
    parser.add_argument("--keys", type=count, default=100, help="(default: %(default)s)")
    parser.add_argument("--copies", action="store_true", help="count copies instead, without etcd")
    options = parser.parse_args()
    trial = Trial(seconds=options.seconds, warm_up_seconds=0.0, value_bytes=options.value_bytes, keys=options.keys)

    versions = {OSTRAKA: clusters.ostraka()} | {path: clusters.other_version(Path(path)) for path in options.others}
    setting = f"OSTRAKA_STORE_FLUSH_INTERVAL_MS={1000 * _FLUSH_INTERVAL_S}"
    systems = {name: clusters.with_variable(system, setting) for name, system in versions.items()}
    with ExitStack() as stack:
        counter = CopyCounter(Path(stack.enter_context(tempfile.TemporaryDirectory()))) if options.copies else None
        if counter:
            systems = {name: counter.preloaded(system) for name, system in systems.items()}
        else:
            systems[ETCD] = clusters.etcd()
        sides = {name: stack.enter_context(clusters.temporary(system)) for name, system in systems.items()}
        rounds = comparison.alternate("put", sides, partial(measure, trial, counter), options.rounds)

    for name in () if counter else versions:
        rates, cpu = (comparison.spread(comparison.ratios(rounds, name, ETCD, figure)) for figure in (RATE, CPU))
        print(f"{name} divided by etcd: rate {rates}, CPU time {cpu}", file=sys.stderr)
    comparison.publish(options, {"put": rounds}, {})


if __name__ == "__main__":
    main()
