"""Runs the long tests and the benchmarks, one after the other: all parts, or the named ones.

A part is a program. Its last line of output is a JSON object with `passed` (a boolean) and `figures` (names and
values); all of its output is passed through. A part that crashes or prints no such line has failed, and the remaining
parts still run. Each result is stored in bench/soak/ with its commit, date and machine. The tables of
docs/performance.md, docs/testing.md and the README are then regenerated from the stored results.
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
from scripts import performance, tables
from scripts.documents import ROOT, Block
from scripts.results import Outcome, Part, Result

RESULTS = ROOT / "bench" / "soak"

KILLS = "{acknowledged writes} acknowledged writes, {unknown} with unknown outcome"
MEASURED = "See [Performance](performance.md)"


def _part(name: str, command: str, description: str, summary: str = "") -> Part:
    return Part(name, description, (sys.executable, "-m", *command.split()), summary)


def _e2e(name: str, description: str, summary: str) -> Part:
    return _part(name, f"tests.e2e {name}", description, summary)


def _simulation(tier: str, size: str) -> Part:
    summary = f"{{{tier} seeds}} seeds, {{{tier} cluster-hours:,.1f}} simulated hours, {{{tier} failed}} failed"
    description = f"Simulates the `{tier}` tier, and repeats 2% of the runs to check determinism."
    return _part(f"simulation-{tier}", f"tests.simulation --tier={tier} {size} --json", description, summary)


def _etcd(operation: str, callers: int) -> Part:
    command = f"bench.etcd_compare --operation={operation} --callers={callers} --rounds=5 --at-least=3 --json"
    return _part(f"etcd-{operation}-{callers}", command, f"Compares {operation}s by {callers} callers with etcd.")


PARTS = (
    _e2e("kill-leader", "Kills the leader 20 times. Checks for lost writes and linearizability.", KILLS),
    _e2e("kill-random", "Kills a random node 20 times, with the same checks.", KILLS),
    _e2e("kill-all", "Kills all nodes together 20 times, with the same checks.", KILLS),
    _e2e(
        "durability",
        "Checks with `strace` that a node accepts and acknowledges an entry only after `fdatasync` has returned.",
        "{acknowledged writes} writes, {accepted messages} accept responses",
    ),
    _e2e(
        "power-loss",
        "Checks that a data directory opens intact after a power loss at each kind of sync point.",
        "{power losses} power losses at {kinds of moments} kinds of sync point",
    ),
    _e2e(
        "real-data",
        "Loads a real data set, kills all nodes, and compares the data bit for bit.",
        "{records} records, {bytes} bytes",
    ),
    _e2e("idle", "Checks the CPU and memory use of an idle cluster.", MEASURED),
    _e2e("stop", "Stops the leader or transfers leadership under load. Checks pauses and lost writes.", MEASURED),
    _e2e("away", "Checks that a replica catches up from a snapshot under load.", MEASURED),
    _part(
        "flips",
        "tests.simulation.stack.flips --cases=2100",
        "Corrupts a node's log or store. The node must recover, repair the file or fail to start with a clear error.",
        "{cases} cases, {lost} with lost data",
    ),
    _e2e("overload", "Offers 20 times the sustainable load. Checks memory, latency, elections and recovery.", MEASURED),
    _e2e("many-keys", "Checks memory, start-up time, scans and puts with 1,000,000 keys.", MEASURED),
    _e2e("compaction", "Compacts 1,000,000 revisions under load. Checks latency and reclaimed space.", MEASURED),
    _e2e(
        "upgrade",
        "Upgrades and downgrades a cluster node by node under 100 callers, then finishes the upgrade.",
        "{rounds} rounds, {calls} requests, of which the slowest took {slowest call s} s",
    ),
    _part(
        "splits",
        "tests.e2e.splits",
        "Splits real data into eight shards under load, then kills nodes. Checks linearizability and a dump.",
        "{kills} kills, " + KILLS,
    ),
    _part("split-pause", "bench.split_pause", "Measures how long a split pauses writes."),
    _part("shards", "bench.shards_compare", "Compares the throughput of four shards with that of one."),
    _part(
        "txns",
        "tests.e2e.txns",
        "Kills nodes between the steps of cross-shard transactions. Checks atomicity and that no key stays blocked.",
        "{deaths} kills; {transfers} transfers committed, {failed} were not applied, {unknown} had an unknown outcome",
    ),
    _part("txns-speed", "bench.txns_compare", "Compares cross-shard with single-shard transactions."),
    _part("balance", "bench.balance_compare", "Compares the balancers while one follower is slow."),
    _part("reads", "bench.reads_compare", "Compares reads from all replicas with reads from the leader alone."),
    _part("tls", "bench.tls_compare", "Compares throughput with and without TLS."),
    _e2e("clean-clone", "Runs `make run` and its examples in a clean clone and environment.", "{examples} examples"),
    _e2e("tests", "Runs every end-to-end test, and allows none to be skipped.", "All tests were run"),
    _part(
        "fuzz",
        "tests.fuzz --messages=2000000",
        "Sends malformed messages to every decoder and to the Paxos core. Checks for crashes and broken invariants.",
        "{messages} messages of {kinds} kinds, {failures} failures",
    ),
    _part(
        "model",
        "tests.model --operations=2000000",
        "Compares the state machine and its store with a simple model, across flushes and restarts.",
        "{operations} operations, {failures} failures",
    ),
    _simulation("protocol", "--hours=500"),
    _simulation("stack", "--seeds=2000"),
    _simulation("shards", "--seeds=1000"),
    _simulation("txns", "--seeds=1000"),
    _simulation("locks", "--seeds=1000"),
    _simulation("leases", "--seeds=200"),
    _simulation("spread", "--seeds=500"),
    _part(
        "moments",
        "tests.simulation.stack.sweep",
        "Crashes a simulated node at every crash point, often followed by a second crash.",
        "{killed at moments} crash points with a kill, {without power at} with a power loss",
    ),
    _part(
        "mutants",
        "tests.simulation.mutants --json",
        "Checks that the simulator finds each seeded bug.",
        "{killed} found",
    ),
    _part(
        "sampled-mutants",
        "tests.mutation --publish --json",
        "Checks that the tests detect at least 85% of 300 random code changes.",
        "See [Mutation testing](#mutation-testing)",
    ),
    _part("cost", "bench.cost", "Measures the CPU time per request."),
    _part("locks", "bench.locks_compare --json", "Compares locks with those of redis-py."),
    _part("leases", "bench.leases --json", "Measures the cost of 100,000 leases."),
    _part("single-calls", "bench.peers --json", "Compares single and unbatched requests with etcd."),
    *(_etcd(operation, callers) for callers in (100, 500) for operation in ("put", "get")),
)


def run(part: Part) -> Outcome:
    """Run one part to completion, and pass its output through."""
    print(f"== {part.name}: {part.description}", flush=True)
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
    """Return whether a part passed, and its figures. If it reported none, return its exit status instead."""
    try:
        answer = json.loads(last_line)
        passed, figures = answer["passed"], dict(answer["figures"])
    except (ValueError, KeyError, TypeError):
        return False, {"no figures; exit status": exit_status}
    return exit_status == 0 and passed is True, figures


def _results() -> dict[str, Result]:
    return Result.read_all(RESULTS)


def _performance(name: str) -> Block:
    return Block(name, "docs/performance.md", lambda: performance.TABLES[name].render(_results()))


BLOCKS = (
    Block("soak", "docs/testing.md", lambda: tables.soak(PARTS, _results())),
    *map(_performance, performance.TABLES),
    Block("headlines", "README.md", lambda: tables.headlines(_results())),
)
"""The parts of the documents that are generated from the stored results."""


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m scripts.soak", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(part.name for part in PARTS))
    names = parser.parse_args(arguments).parts
    if unknown := set(names) - {part.name for part in PARTS}:
        parser.error(f"no such part: {', '.join(sorted(unknown))}")

    commit = _commit()  # Read it first, because storing results changes the working tree.
    failed = []
    for part in PARTS:
        if not names or part.name in names:
            outcome = run(part)
            if not outcome.passed:
                failed.append(part.name)
            date = datetime.datetime.now(datetime.UTC).date().isoformat()
            Result(part.name, commit, date, machine.describe(), outcome).write(RESULTS)
            for block in BLOCKS:
                block.write()
    print(f"Failed: {', '.join(failed)}" if failed else "All parts passed.")
    sys.exit(bool(failed))


def _commit() -> str:
    """Return the commit under test. Uncommitted results and generated tables do not mark it as dirty."""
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
