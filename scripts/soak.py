"""Everything that Ostraka promises, measured at full size: runs the parts in turn, or those that are named.

A part is a program. Its last line on standard output is a JSON object with `passed` (a boolean) and `figures` (names
and values for the table); whatever else it prints is passed on. A part that fails, dies or prints no such line has
not passed, and the others run all the same. What came of a part is kept in bench/soak/, with the commit that it ran
on, and the tables of docs/performance.md, docs/testing.md and the README are written from that anew.
"""

from __future__ import annotations

import argparse
import datetime
import json
import subprocess
import sys
from collections.abc import Sequence
from time import perf_counter

from bench import machine
from scripts import tables
from scripts.documents import ROOT, Block
from scripts.results import Outcome, Part, Result

RESULTS = ROOT / "bench" / "soak"


ETCD = "[beside etcd](performance.md#beside-etcd)"
SIZES = "[a million keys](performance.md#a-million-keys-and-none)"
FAILURES = "[nodes that fail](performance.md#while-nodes-fail)"
OVERLOAD = "[overload](performance.md#overload)"
LOCKS = "[how fast](locks.md#how-fast)"
COST = "[what bounds it](performance.md#what-bounds-it)"
"""Tables that have the figures of some parts."""


def _e2e(name: str, must_hold: str, figures_in: str = "") -> Part:
    return Part(name, must_hold, (sys.executable, "-m", "tests.e2e", name), figures_in)


def _etcd(operation: str, callers: int) -> Part:
    options = (f"--operation={operation}", f"--callers={callers}", "--rounds=5", "--at-least=3", "--json")
    command = (sys.executable, "-m", "bench.etcd_compare", *options)
    return Part(f"etcd-{operation}-{callers}", f"{operation}s at {callers} callers: at least 3x etcd's", command, ETCD)


PARTS = (
    _e2e("kill-leader", "20 times `kill -9` of the leader: nothing lost, linearizable, no gap over 3 s", FAILURES),
    _e2e("kill-random", "20 times `kill -9` of a random node: nothing lost, linearizable", FAILURES),
    _e2e("kill-all", "20 times `kill -9` of all nodes at once: nothing lost, linearizable", FAILURES),
    _e2e("durability", "strace: accepted and acknowledged only what an fdatasync had returned for"),
    _e2e("power-loss", "power lost at every kind of moment at which files become durable: each directory opens whole"),
    _e2e("real-data", "50,000 real records come back bit for bit after `kill -9` of all nodes"),
    _e2e("idle", "idle with 10^4 keys: under 5 % of a core together, under 100 MiB each", SIZES),
    _e2e("stop", "leader stopped or replaced under load: no gap over 0.5 s, nothing lost", FAILURES),
    _e2e("away", "away while 10^5 writes passed and the log was truncated: back by snapshot, p99 under 5x", FAILURES),
    Part(
        "flips",
        "2,100 times a segment, mark or store of a node rots: recovered, repaired or refused by name, nothing lost",
        (sys.executable, "-m", "tests.simulation.stack.flips", "--cases=2100"),
    ),
    _e2e(
        "overload",
        "20x the sustainable load for 60 s: memory bounded, admitted under 5x as slow, no election, recovered in 5 s",
        OVERLOAD,
    ),
    _e2e(
        "many-keys",
        "10^6 keys: under 400 MiB a node, ready in 10 s, 100,000 keys/s scanned at p99 under 5x, puts at 0.7 of 10^4's",
        SIZES,
    ),
    _e2e("compaction", "10^6 revisions given up under load: p99 of puts under 5x, their space had again", SIZES),
    _e2e(
        "upgrade",
        "69,472 records and 100 callers served while nodes of `a54daa1` become today's and back 3 times, then stay so",
    ),
    Part(
        "splits",
        "real records, split in eight under 100 callers whose nodes then die for minutes: nothing lost, linearizable, "
        "dumped bit for bit as they were loaded",
        (sys.executable, "-m", "tests.e2e.splits"),
    ),
    Part(
        "split-pause",
        "a shard of 10^6 keys is split: the longest pause of a caller's puts is below 200 ms",
        (sys.executable, "-m", "bench.split_pause"),
    ),
    Part(
        "shards",
        "puts and gets on 4 shards beside those on 1: at least 0.9 of the rate with 500 callers, 0.6 with 100",
        (sys.executable, "-m", "bench.shards_compare"),
    ),
    Part(
        "txns",
        "nodes die 80 times, each between two steps of a transaction over shards: all of it is done or nothing, and "
        "nothing stays staged for 5 s",
        (sys.executable, "-m", "tests.e2e.txns"),
    ),
    Part(
        "txns-speed",
        "over two shards: 2.2 times the latency of one at most, 0.3 of its rate; hot keys wait for 2 s at most",
        (sys.executable, "-m", "bench.txns_compare"),
    ),
    Part(
        "balance",
        "one follower of three ten times as slow: p99 of reads at most a quarter of round robin's, by two balancers",
        (sys.executable, "-m", "bench.balance_compare"),
    ),
    Part(
        "reads",
        "reads by all replicas: as many as by the leader alone, which has a third less to do for each",
        (sys.executable, "-m", "bench.reads_compare"),
    ),
    Part(
        "tls",
        "puts and gets of 100 callers with TLS: at least 0.85 of the rate without",
        (sys.executable, "-m", "bench.tls_compare"),
    ),
    _e2e("clean-clone", "`make run` and its examples on a clean clone in an empty environment"),
    _e2e("tests", "every end-to-end test, none left out"),
    Part(
        "fuzz",
        "2,000,000 malformed messages, half to every decoder, half to `paxos` step: none crashes, no promise is broken",
        (sys.executable, "-m", "tests.fuzz", "--messages=2000000"),
    ),
    Part(
        "model",
        "2,000,000 operations on the machine and its store give what a naive model gives, through flushes and restarts",
        (sys.executable, "-m", "tests.model", "--operations=2000000"),
    ),
    Part(
        "simulation-protocol",
        "500 cluster-hours of the protocol tier: no invariant breaks, 2 % repeated alike",
        (sys.executable, "-m", "tests.simulation", "--tier=protocol", "--hours=500", "--json"),
    ),
    Part(
        "simulation-stack",
        "2,000 whole clusters with SDK clients: no invariant breaks, 2 % repeated alike",
        (sys.executable, "-m", "tests.simulation", "--tier=stack", "--seeds=2000", "--json"),
    ),
    Part(
        "simulation-shards",
        "1,000 clusters whose shards are split all the while: no invariant breaks, 2 % repeated alike",
        (sys.executable, "-m", "tests.simulation", "--tier=shards", "--seeds=1000", "--json"),
    ),
    Part(
        "simulation-txns",
        "1,000 clusters whose clients change keys of several shards at once: no invariant breaks, 2 % repeated alike",
        (sys.executable, "-m", "tests.simulation", "--tier=txns", "--seeds=1000", "--json"),
    ),
    Part(
        "simulation-locks",
        "1,000 clusters whose clients lock, and write under their locks: no invariant breaks, 2 % repeated alike",
        (sys.executable, "-m", "tests.simulation", "--tier=locks", "--seeds=1000", "--json"),
    ),
    Part(
        "simulation-leases",
        "200 clusters whose shards are split under locks and leases: no invariant breaks, 2 % repeated alike",
        (sys.executable, "-m", "tests.simulation", "--tier=leases", "--seeds=200", "--json"),
    ),
    Part(
        "simulation-spread",
        "500 clusters that are read while nodes are slow or dead: each gets its share of the reads, 2 % repeated alike",
        (sys.executable, "-m", "tests.simulation", "--tier=spread", "--seeds=500", "--json"),
    ),
    Part(
        "moments",
        "a death at every moment at which one is possible, and often another soon after: no invariant breaks",
        (sys.executable, "-m", "tests.simulation.stack.sweep"),
    ),
    Part(
        "mutants",
        "every seeded bug found by a checker named for it, and not noticed by unit tests",
        (sys.executable, "-m", "tests.simulation.mutants", "--json"),
    ),
    Part(
        "sampled-mutants",
        "300 small changes of the code, drawn by chance: at least 85 % noticed by tests",
        (sys.executable, "-m", "tests.mutation", "--publish", "--json"),
        "[sampled mutants](#sampled-mutants)",
    ),
    Part(
        "cost",
        "processor time of client and nodes together: under 150 us a put, 50 a get, 400 a delete, with 500 callers",
        (sys.executable, "-m", "bench.cost"),
        COST,
    ),
    Part(
        "locks",
        "beside redis-py: as many pairs with 100 callers, twice as many with 500; a lock that 20 want changes hands as "
        "often as one caller puts, and is waited for a fifth as long",
        (sys.executable, "-m", "bench.locks_compare", "--json"),
        LOCKS,
    ),
    Part(
        "leases",
        "100,000 leases of two minutes: none lost, and puts take at most 1.2 times as long",
        (sys.executable, "-m", "bench.leases", "--json"),
        LOCKS,
    ),
    Part(
        "single-calls",
        "beside etcd: a put or get of one caller takes 1.2 times as long at most; unary puts reach 0.8 of its rate and "
        "gets 0.5, or 0.8 of an echo's where that is below these",
        (sys.executable, "-m", "bench.peers", "--json"),
        "[one call at a time](performance.md#one-call-at-a-time-and-other-languages)",
    ),
    *(_etcd(operation, callers) for callers in (100, 500) for operation in ("put", "get")),
)


def run(part: Part) -> Outcome:
    """Run one part to its end."""
    print(f"== {part.name}: {part.must_hold}", flush=True)
    began = perf_counter()
    last_line = ""
    with subprocess.Popen(part.command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            print(line, end="", flush=True)
            last_line = line
    passed, figures = judge(process.returncode, last_line)
    return Outcome(passed, figures, round((perf_counter() - began) / 60, 1))


def judge(exit_status: int, last_line: str) -> tuple[bool, dict[str, object]]:
    """Whether a part passed, and its figures, or instead of them what went wrong."""
    try:
        answer = json.loads(last_line)
        passed, figures = answer["passed"], dict(answer["figures"])
    except (ValueError, KeyError, TypeError):
        return False, {"no figures; exit status": exit_status}
    return exit_status == 0 and passed is True, figures


def _results() -> dict[str, Result]:
    return Result.read_all(RESULTS)


def _parts(figures_in: str) -> list[Part]:
    return [part for part in PARTS if part.figures_in == figures_in]


BLOCKS = (
    Block("soak", "docs/testing.md", lambda: tables.soak(PARTS, _results())),
    Block("etcd", "docs/performance.md", lambda: tables.etcd(_results())),
    Block("single-calls", "docs/performance.md", lambda: tables.single_calls(_results())),
    Block("sizes", "docs/performance.md", lambda: tables.loads(_parts(SIZES), _results())),
    Block("failures", "docs/performance.md", lambda: tables.loads(_parts(FAILURES), _results())),
    Block("cost", "docs/performance.md", lambda: tables.loads(_parts(COST), _results())),
    Block("locks", "docs/locks.md", lambda: tables.loads(_parts(LOCKS), _results())),
    Block("overload", "docs/performance.md", lambda: tables.overload(_results())),
    Block("headlines", "README.md", lambda: tables.headlines(_results())),
)
"""What the documents tell of the results."""


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m scripts.soak", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(part.name for part in PARTS))
    names = parser.parse_args(arguments).parts
    if unknown := set(names) - {part.name for part in PARTS}:
        parser.error(f"no such part: {', '.join(sorted(unknown))}")

    commit = _commit()  # before the run: its results are a change
    all_passed = True
    for part in PARTS:
        if not names or part.name in names:
            outcome = run(part)
            all_passed &= outcome.passed
            date = datetime.datetime.now(datetime.UTC).date().isoformat()
            Result(part.name, commit, date, machine.describe(), outcome).write(RESULTS)
            for block in BLOCKS:
                block.write()
    print(tables.soak(PARTS, _results()))
    sys.exit(not all_passed)


def _commit() -> str:
    """What is measured. Results of other parts, not committed yet, do not make it another."""
    written = {f":!{block.document}" for block in BLOCKS}
    changes = _git(
        "status",
        "--porcelain",
        "--",
        ".",
        ":!bench/soak",
        ":!tests/mutation/result.json",
        ":!tests/mutation/DESIGN.md",
        *written,
    )
    return _git("rev-parse", "--short=12", "HEAD") + "-dirty" * bool(changes)


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


if __name__ == "__main__":
    main()
