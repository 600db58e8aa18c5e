"""Runs the benchmarks, all or the named ones, and updates the figures in docs/performance.md and the README.

A benchmark prints a JSON object of figures as its last line. The figures are stored in bench/results/ with the commit,
date and machine of the run. A benchmark has no threshold to pass. If it fails to run, its previous figures are kept.
"""

from __future__ import annotations

import datetime
import json
import subprocess
import sys

from bench import machine
from scripts import soak
from scripts.documents import ROOT, Block
from scripts.parts import Part, run, select
from scripts.performance_tables import TABLES, headlines
from scripts.results import Result

RESULTS = ROOT / "bench" / "results"

_SHOWN = {row[0] for measurements in TABLES.values() for row in measurements.rows}

PARTS = (
    Part("python-clients", "bench.python_clients --json", "Compares the SDK with etcd's Python clients."),
    *(
        Part(
            f"etcd-{operation}-{callers}",
            f"bench.etcd_compare --operation={operation} --callers={callers} --json",
            f"Compares {operation}s by {callers} callers with etcd.",
        )
        for callers in (100, 500)
        for operation in ("put", "get")
    ),
    Part("unary", "bench.unary", "Compares one RPC per request with etcd, and the two RPC engines with each other."),
    Part("failover", "bench.failover", "Measures the pause after a leader is killed."),
    Part("cost", "bench.cost", "Measures the CPU time per request."),
    Part("shards", "bench.shards_compare", "Compares the throughput of four shards with that of one."),
    Part("scale-out", "bench.scale_out --plot=docs/scale-out.svg", "Measures the work per node on 3, 6 and 9 nodes."),
    Part("split-pause", "bench.split_pause", "Measures how long a split pauses writes."),
    Part("replace-node", "bench.replace_node", "Measures the replacement of a node that holds 1,000,000 keys."),
    Part(
        "ten-million-keys",
        "bench.large_data --previous-keys=2000000 --etcd-keys=700000 --plot=docs/ten-million-keys.svg",
        "Measures a shard with 10,000,000 small keys, and compares its load with release 0.3 and etcd.",
    ),
    Part(
        "three-gigabytes",
        "bench.large_data --keys=300000 --value-bytes=10000 --previous-keys=100000 --etcd-keys=100000 "
        "--plot=docs/three-gigabytes.svg",
        "Does the same with 300,000 values of 10 kB.",
    ),
    Part("backup", "bench.backup", "Measures backups and restores of 100,000 and 1,000,000 keys, and checks them."),
    Part("txns-speed", "bench.txns_compare", "Compares cross-shard with single-shard transactions."),
    Part("locks", "bench.locks_compare --json", "Compares locks with those of redis-py."),
    Part("leases", "bench.leases --json", "Measures the cost of 100,000 leases."),
    Part("queues", "bench.queues", "Measures the work queue, and increments of one key."),
    Part("watches", "bench.watches", "Compares watches with those of etcd, and measures their cost and a replay."),
    Part("many-clients", "bench.many_clients", "Measures the cost of 10,000 idle clients, and their reconnection."),
    Part("balance", "bench.balance_compare", "Compares the balancers while one follower is slow."),
    Part("reads", "bench.reads_compare", "Compares reads from all replicas with reads from the leader alone."),
    Part("tls", "bench.tls_compare", "Compares throughput with and without TLS."),
    Part("access", "bench.access", "Measures the cost of access control, and the effect of a rate limit."),
    # Some fault campaigns also measure something that the tables show, such as the pause after a crash.
    *(part for part in soak.PARTS if part.name in _SHOWN),
)


def _table_block(name: str) -> Block:
    return Block(name, "docs/performance.md", lambda: TABLES[name].render(Result.read_all(RESULTS)))


BLOCKS = (*map(_table_block, TABLES), Block("headlines", "README.md", lambda: headlines(Result.read_all(RESULTS))))


def main() -> None:
    commit, failed = _commit(), []
    for part in select(PARTS, "scripts.report", __doc__):
        if (figures := run(part)) is None:
            failed.append(part.name)
            continue
        date = datetime.datetime.now(datetime.UTC).date().isoformat()
        Result(part.name, commit, date, machine.describe(), json.loads(figures)).write(RESULTS)
        for block in BLOCKS:
            block.write()
    if failed:
        sys.exit(f"These parts failed to run, so their previous figures were kept: {', '.join(failed)}")


def _commit() -> str:
    """Return the commit that is measured. Uncommitted results and generated tables do not mark it as dirty."""
    generated = {
        f":!{path}" for path in (RESULTS.relative_to(ROOT), "docs/*.svg", *(block.document for block in BLOCKS))
    }
    changes = _git("status", "--porcelain", "--", ".", *generated)
    return _git("rev-parse", "--short=12", "HEAD") + "-dirty" * bool(changes)


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


if __name__ == "__main__":
    main()
