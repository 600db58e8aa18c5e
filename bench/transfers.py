"""Compares the README's transfer with etcd, from no contention to 100 callers on two accounts.

A transfer reads two balances, and then writes both. Ostraka's accounts are in one shard or in two. The clients of etcd
use aetcd, and retry a transaction that compares both revisions. The benchmark fails if the total balance changes.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import ostraka
from bench import client_process, clusters, comparison
from bench.client_process import ClientProcess
from bench.comparison import ETCD, P99, RATE, Sample
from bench.transactions import ONE_SHARD, SECOND_PREFIXES, SPLIT_KEY, TWO_SHARDS

RUNS = "runs per commit"
FAILED = "failed"


class Load(NamedTuple):
    processes: int
    tasks: int
    """The number of callers in each process."""
    accounts: int


LOADS = {
    "1 caller": Load(1, 1, 2000),
    "100 callers, 2,000 accounts": Load(4, 25, 2000),
    "100 callers, 20 accounts": Load(4, 25, 20),
    "100 callers, 2 accounts": Load(4, 25, 2),
    "8 callers, 2 accounts": Load(8, 1, 2),
}


class Side(NamedTuple):
    clients: Sequence[ClientProcess]
    prefix: str
    """The prefix of the second account of each transfer."""


def measure(load: Load, seconds: float, side: Side) -> Sample:
    clients = side.clients[: load.processes]
    for client in clients:
        client.send(load.tasks, seconds, load.accounts, side.prefix)
    samples = [client.receive(seconds) for client in clients]

    clients[0].send(0, 0, load.accounts, side.prefix)
    total = clients[0].receive()
    assert total == 0, f"the transfers have changed the total balance by {total}"

    def summed(figure: str) -> float:
        return float(sum(sample[figure] for sample in samples))

    slowest = max(sample[P99] for sample in samples)
    return {RATE: summed(RATE), P99: slowest, RUNS: summed("runs") / summed("commits"), FAILED: summed("failed")}


def _start_clients(cluster: clusters.Cluster, endpoint: str, count: int, stack: ExitStack) -> list[ClientProcess]:
    start = partial(client_process.started, cluster, "bench.transfer_callers", cluster.system.name, endpoint)
    clients = [stack.enter_context(start()) for _ in range(count)]
    for client in clients:
        client.receive()
    return clients


def _start_ostraka(system: clusters.System, processes: int, stack: ExitStack) -> dict[str, Side]:
    cluster = stack.enter_context(clusters.temporary(clusters.flushing_often(system)))
    with ostraka.Client(cluster.endpoints, timeout=30.0) as client:
        client.split(SPLIT_KEY)
    clients = _start_clients(cluster, cluster.endpoints, processes, stack)
    return {name: Side(clients, SECOND_PREFIXES[name]) for name in (ONE_SHARD, TWO_SHARDS)}


def main() -> None:
    parser = comparison.parser("transfers", __doc__, rounds=3, seconds=6.0)
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=[*LOADS], metavar="LOAD", help="; ".join(LOADS))
    parser.add_argument("--other", metavar="PATH", help="also measure another checkout or a wheel of Ostraka")
    options = parser.parse_args()

    processes = max(LOADS[name].processes for name in options.loads)
    with ExitStack() as stack:
        sides = _start_ostraka(clusters.ostraka(), processes, stack)
        if options.other:
            others = _start_ostraka(clusters.other_version(Path(options.other)), processes, stack)
            sides |= {f"{name}, other version": side for name, side in others.items()}

        etcd = stack.enter_context(clusters.temporary(clusters.etcd()))
        sides[ETCD] = Side(_start_clients(etcd, etcd.leader(), processes, stack), SECOND_PREFIXES[ONE_SHARD])
        loads = {
            name: comparison.alternate(name, sides, partial(measure, LOADS[name], options.seconds), options.rounds)
            for name in options.loads
        }
        comparison.publish(options, loads, {"etcd": etcd.etcd_version()})


if __name__ == "__main__":
    main()
