"""The tables of docs/performance.md and the README. `results.Measurements` explains the templates."""

from __future__ import annotations

from bench import python_clients, unary
from scripts.results import Measurements, Results, Row

OPERATIONS = ("put", "get")
CALLERS = (100, 500)
LARGE_PARTS = ("ten-million-keys", "three-gigabytes")


def _etcd(operation: str, callers: int) -> Row:
    rates = ("{ostraka/s}", "{ostraka p99 ms}", "{etcd/s}", "{etcd p99 ms}")
    ratio = "{median ratio:.2f} ({ratios:range})"
    return (f"etcd-{operation}-{callers}", f"{operation.title()}s, {callers} callers", *rates, ratio)


def _cells(prefix: str, *names: str) -> tuple[str, ...]:
    """Return the templates for figures whose names share a prefix."""
    return tuple(f"{{{prefix}{name}}}" for name in names)


def _unary_ratios(load: str) -> Row:
    names = (f"{load}, {name} to {base}" for name, base in unary.COMPARED)
    return ("unary", load, *(f"{{{name}, ratio:.2f}} ({{{name}, ratios:range}})" for name in names))


def _unary_rates(load: str) -> Row:
    names = (f"{load}, {name}" for name in (unary.ETCD, unary.ETCD_API, unary.NATIVE, unary.GRPCIO))
    return ("unary", load, *(f"{{{name}, requests/s}} ({{{name}, nodes us}})" for name in names))


def _replacement(label: str, figure: str, unit: str = "") -> Row:
    cells = (f"{{{case}, {figure}:range}}{unit}" for case in ("running leader", "dead follower"))
    return ("replace-node", label, *cells)


def _backup_cost(label: str, command: str, size: int) -> Row:
    """Return the row of one command. `size` is the index of the number of keys."""
    names = (f"{name}[{size}]" for name in ("took s", "keys/s", "client CPU s", "nodes CPU s", "peak MiB"))
    return ("backup", label, f"{{keys[{size}]}}", *_cells(f"{command}, ", *names))


def _watch_rows(cases: dict[str, str], *names: str) -> list[Row]:
    """Return a row for each style of client and each case. `cases` maps the names in the figures to their labels."""
    return [
        ("watches", style_label, label, *_cells(f"{style}, {case}, ", *names), f"{{{style}, {case}, ratio:.2f}}")
        for style, style_label in (("asyncio", "asyncio"), ("threads", "Threads"))
        for case, label in cases.items()
    ]


def _many_clients(case: str, label: str) -> Row:
    event = f"{{{case}, event s}}" if "watch" in case else ""
    costs = _cells(f"{case}, ", "kB:.0f", "idle CPU %:.0f")
    return ("many-clients", label, *costs, event, *_cells(f"{case}, ", "reconnect s", "elections"))


def _by_value_size(*names: str) -> list[Row]:
    return [("overload", f"{size:,}", *_cells(f"{size} bytes, ", *names)) for size in (128, 65_536, 1_000_000)]


def _by_cluster_size(label: str, cell: str, sizes: int = 3) -> Row:
    """Return a row with one cell for each size of cluster. In `cell`, `#` stands for the index of the size."""
    return ("scale-out", label, *(cell.replace("#", str(index)) for index in range(sizes)))


def _python_clients(title: str, figure: str, note: str = "") -> Measurements:
    """Return a table of one figure, with a row for each kind of program and a column for each operation."""
    operations = python_clients.OPERATIONS
    return Measurements(
        (title, *(f"{label}:" for label in operations.values())),
        [
            ("python-clients", shape.label, *(f"{{{shape.name}, {operation}, {figure}}}" for operation in operations))
            for shape in python_clients.SHAPES
        ],
        note,
    )


TABLES = {
    "python-ratios": _python_clients("Ostraka's throughput divided by etcd's", "ratio:.2f", "Versions: {versions}."),
    "python-rates": _python_clients("Calls/s, Ostraka / etcd", "calls/s"),
    "python-cpu": _python_clients("Client CPU time per call (µs), Ostraka / etcd", "client us"),
    "etcd": Measurements(
        ("Load", "Ostraka, requests/s:", "p99 (ms):", "etcd, requests/s:", "p99 (ms):", "Ratio (range):"),
        [_etcd(operation, callers) for operation in OPERATIONS for callers in CALLERS],
    ),
    "unary-ratios": Measurements(
        ("Ratio of the throughput", "etcd API to etcd:", "Native API to etcd:", "Built-in engine to grpcio:"),
        [_unary_ratios(load) for load in unary.LOADS],
        "The etcd version is {etcd version}. The range of the rounds is in parentheses.",
    ),
    "unary-rates": Measurements(
        ("Requests/s (CPU time per request, µs)", "etcd:", "etcd API:", "Native API:", "Native API, grpcio:"),
        [_unary_rates(load) for load in unary.LOADS],
    ),
    "large-loads": Measurements(
        (
            "System",
            "Value bytes:",
            "Keys:",
            "Puts/s at the start:",
            "Puts/s at the end:",
            "CPU per put, all nodes (µs):",
            "Bytes written per byte, each node:",
            "Peak memory (MiB):",
        ),
        [
            (
                part,
                label,
                "{value bytes}",
                *_cells(
                    f"{name}, ", "keys[9]", "puts/s[0]", "puts/s[9]", "CPU us per put", "written per byte", "peak MiB"
                ),
            )
            for part in LARGE_PARTS
            for name, label in (("indexed", "Ostraka"), ("inline", "Ostraka 0.3"), ("etcd", "etcd {etcd, version}"))
        ],
    ),
    **{
        part: Measurements(
            ("Operation", "Time (s):", "Longest wait of another client (s):"),
            [
                (part, label, f"{{{name}, s}}", f"{{{name}, longest wait s}}")
                for name, label in (
                    ("count", "Count all keys"),
                    ("replay", "Replay 100,000 changes to a watch of all keys"),
                    ("check", "`ostraka check`"),
                    ("backup", "`ostraka backup create`"),
                    (
                        "split and cleanup",
                        "Split in the middle, until the extra {split, extra space:.0%} of disk space is returned",
                    ),
                    ("replace", "Replace a node"),
                    ("delete", "Delete {deleted keys} keys atomically"),
                    ("conversion", "Convert {inline, keys[9]} keys after an upgrade from 0.3"),
                )
            ],
            "After all nodes were killed, the cluster served again within {ready after s} s. Restoring the backup took "
            "{restore, s} s. A store took {space amplification} times the size of its keys and values, and no node "
            "used more than {peak MiB} MiB of memory.",
        )
        for part in LARGE_PARTS
    },
    "sizes": Measurements(
        ("Situation", "Measurement", "Value:"),
        [
            ("idle", "Idle, 10,000 keys", "CPU use of all three nodes, as a share of one core", "{share of a core}"),
            ("idle", "Idle, 10,000 keys", "Resident memory of each node", "{resident MiB} MiB"),
            ("compaction", "Compaction", "Revisions compacted under load", "{revisions compacted}"),
            (
                "compaction",
                "Compaction",
                "Size of all stores, before / after",
                "{MiB of all stores, before and after} MiB",
            ),
            ("compaction", "Compaction", "Time until the space is reclaimed", "{reclaimed after s} s"),
            (
                "compaction",
                "Compaction",
                "p99 put latency, without / with compaction",
                "{p99 ms of puts, alone and meanwhile} ms",
            ),
        ],
    ),
    "shards": Measurements(
        ("Rate on four shards, relative to one", "100 callers:", "500 callers:"),
        [
            ("shards", f"{name.title()}s", *(f"{{{name}s, {callers} callers, share:.2f}}" for callers in CALLERS))
            for name in OPERATIONS
        ],
    ),
    "scale-work": Measurements(
        ("Busiest node, per put (relative to 3 nodes)", "3 nodes:", "6 nodes:", "9 nodes:"),
        [
            *(
                _by_cluster_size(name.capitalize(), f"{{{name}[#]:{digits}}} ({{{name}, relative[#]:.0%}})")
                for name, digits in (("entries applied", ".2f"), ("bytes logged", ",.0f"), ("bytes stored", ",.0f"))
            ),
            _by_cluster_size("Ideal: 3/N", "{ideal[#]:.0%}"),
        ],
        "The load is {requests/s} requests/s on {shards} shards. Each size runs once, with {rounds} rounds of "
        "{seconds:g} s for each load. Figures are medians of the rounds, except that the stores are measured once.",
    ),
    "scale-cpu": Measurements(
        ("Share of one core, busiest node / all nodes", "3 nodes:", "6 nodes:", "9 nodes:"),
        [
            _by_cluster_size(label, f"{{{load}, busiest[#]:.1%}} / {{{load}, total[#]:.0%}}")
            for load, label in (
                ("idle", "Idle"),
                ("puts", "Puts"),
                ("gets", "Gets"),
                ("old gets", "Gets from the SDK of 0.2"),
            )
        ],
    ),
    "scale-capacity": Measurements(
        ("Capacity", "3 nodes:", "6 nodes:"),
        [
            _by_cluster_size("Disk of each node", "{disk MiB} MiB", 2),
            _by_cluster_size("Values accepted", "{capacity MiB[#]} MiB", 2),
            _by_cluster_size("Relative to 3 nodes", "{capacity, relative[#]:.2f}", 2),
        ],
    ),
    "splits": Measurements(
        ("Splitting a shard of 1,000,000 keys", "Time (ms):"),
        [
            ("split-pause", "Duration of the split", "{splits took ms:range}"),
            ("split-pause", "Longest pause between two puts, during a split", "{ms:range} (median {median ms})"),
            ("split-pause", "Longest pause between two puts, without a split", "{without ms:range}"),
        ],
    ),
    "transactions": Measurements(
        ("Measurement", "One shard:", "Two shards:"),
        [
            ("txns-speed", "Median latency, 1 caller", "{latency ms[0]} ms", "{latency ms[1]} ms"),
            ("txns-speed", "Transactions/s, 100 callers", "{rate /s[0]}", "{rate /s[1]}"),
            ("txns-speed", "Transactions/s, 100 callers on 20 hot keys", "", "{hot keys /s}"),
            ("txns-speed", "Longest latency, 100 callers on 20 hot keys", "", "{hot keys, longest wait s} s"),
        ],
    ),
    "locks": Measurements(
        ("Load", "Pairs/s, relative to Redis:", "p99 wait, relative to Redis:"),
        [
            ("locks", "100 callers, each with its own lock", *_cells("100 names, ", "pairs/s:.2f", "p99 wait ms:.2f")),
            ("locks", "500 callers, each with its own lock", *_cells("500 names, ", "pairs/s:.2f", "p99 wait ms:.2f")),
            ("locks", "20 callers contending for one lock", *_cells("one name, ", "pairs/s:.2f", "p99 wait ms:.2f")),
        ],
    ),
    "leases": Measurements(
        ("With 100,000 leases", "Value:"),
        [
            ("leases", "Leases granted per second", "{granted/s}"),
            ("leases", "Additional memory per node", "{MiB a node:.0f} MiB"),
            ("leases", "Leases lost", "{lost:.0f}"),
            *(
                (
                    "leases",
                    f"p50 / p99 put latency with {label}, relative to no leases",
                    f"{{p50 of a put, {callers} callers:.2f}} / {{p99 of a put, {callers} callers:.2f}}",
                )
                for callers, label in ((1, "1 caller"), (100, "100 callers"))
            ),
        ],
    ),
    "many-clients": Measurements(
        (
            "Each client has",
            "Memory per client (kB):",
            "Idle CPU (%):",
            "Event (s):",
            "Reconnection (s):",
            "Elections:",
        ),
        [
            _many_clients("connection", "A connection only"),
            _many_clients("sdk", "The SDK's stream"),
            _many_clients("sdk-tls", "The SDK's stream, with TLS"),
            _many_clients("watch", "Two `Watch` RPCs"),
            _many_clients("etcd-watch", "Two watch streams of etcd's API"),
            _many_clients("json-watch", "One watch stream on etcd's JSON port"),
        ],
        "There are {clients} clients. The CPU time is that of their node, in percent of one core.",
    ),
    "queues": Measurements(
        ("Measurement", "Value:"),
        [
            ("queues", "Jobs/s to 8 asyncio tasks", "{tasks, jobs/s:,.0f}"),
            ("queues", "Jobs/s to 8 threads", "{threads, jobs/s:,.0f}"),
            ("queues", "Jobs/s to 8 processes", "{processes, jobs/s:,.0f}"),
            ("queues", "p50 latency of `take` with 1,000 waiting jobs", "{take ms, short:.2f} ms"),
            ("queues", "p50 latency of `take` with 10,000 waiting jobs", "{take ms, long:.2f} ms"),
            ("queues", "Increments/s of one key by 100 asyncio tasks", "{increments/s:,.0f}"),
            ("queues", "The same, relative to puts of 10,000 keys", "{increment ratio:.2f}"),
        ],
    ),
    "watch-latency": Measurements(
        ("Client", "Watched node", "Ostraka, p50 (ms):", "p99 (ms):", "etcd, p50 (ms):", "p99 (ms):", "Ratio of p50:"),
        _watch_rows({"leader": "Leader", "follower": "Follower"}, "p50 ms[0]", "p99 ms[0]", "p50 ms[1]", "p99 ms[1]"),
    ),
    "watch-rate": Measurements(
        ("Client", "Watchers:", "Ostraka, events/s:", "Puts/s:", "etcd, events/s:", "Puts/s:", "Ratio of events/s:"),
        _watch_rows({"1 watching": "1", "100 watching": "100"}, "events/s[0]", "puts/s[0]", "events/s[1]", "puts/s[1]"),
    ),
    "watch-cost": Measurements(
        ("CPU time per put (µs)", "No watch:", "10,000 watches:", "Ratio:"),
        [
            ("watches", label, *_cells(f"cost, {callers} calling, ", "us[1]", "us[0]", "ratio:.2f"))
            for callers, label in ((1, "1 caller"), (500, "500 callers"))
        ],
    ),
    "watch-replay": Measurements(
        ("Keys in the shard:", "Changes replayed:", "Time (s):"),
        [("watches", *_cells("replay, ", "keys", "changes", "s"))],
    ),
    "balance": Measurements(
        ("Slow follower", "`round_robin`, p99 (ms):", "`weighted`, relative:", "`least_loaded`, relative:"),
        [
            ("balance", label, *_cells(prefix, "round_robin p99 ms", "weighted", "least_loaded"))
            for label, prefix in (
                ("Behind a proxy that adds delay", "proxy, "),
                ("Limited to 10% of its CPU time", "throttled, "),
            )
        ],
    ),
    "reads": Measurements(
        ("All replicas, relative to the leader alone", "Gets/s:", "Leader's CPU time per get:"),
        [
            ("reads", f"{callers} callers", *_cells(f"{callers} callers, ", "rate", "leader's CPU time"))
            for callers in CALLERS
        ],
    ),
    "tls": Measurements(
        ("100 callers", "Rate with TLS, relative to without:"),
        [("tls", f"{name.title()}s", f"{{{name}s, share:.2f}}") for name in OPERATIONS],
    ),
    "access-cost": Measurements(
        ("Policy", "Callers:", "Mode `off` (µs):", "Mode `on` (µs):", "Ratio:", "Control:"),
        [
            (
                "access",
                description,
                callers,
                *(
                    f"{{{policy}, {load} us{figure}}}"
                    for figure in ("[0]:,.1f", "[1]:,.1f", ", ratio:.2f", ", control:.2f")
                ),
            )
            for policy, description in (("small", "3 users"), ("large", "1,000 users, 10,000 grants"))
            for load, callers in (("batched", "500, batched"), ("single", "1"))
        ],
    ),
    "access-limit": Measurements(
        (
            "The other user",
            "Admitted/s:",
            "Rejected/s:",
            "Its client (cores):",
            "p99 alone (ms):",
            "p99 with it (ms):",
            "Ratio:",
            "Ratio in single rounds:",
        ),
        [
            (
                "access",
                description,
                *(f"{{{name}, {figure}}}" for figure in ("admitted/s:,", "rejected/s:,", "cores:.2f")),
                *(f"{{{name}, {figure}}}" for figure in ("p99 ms[0]", "p99 ms[1]", "ratio:.2f", "ratios:range")),
            )
            for name, description in (("grpc", "Sends each put over gRPC"), ("sdk", "Calls the SDK"))
        ],
        "The measured user sends {quiet puts/s} puts/s. The other user has a limit of {limit} operations/s per node "
        "and offers {offered} puts/s. {repeated runs} runs were repeated because the hypervisor withheld more than 5% "
        "of the CPU time.",
    ),
    "failover": Measurements(
        ("After `kill -9` of a leader", "Kills:", "Median pause (s):", "Longest pause (s):"),
        [
            ("failover", label, "{rounds}", *_cells(f"{name}, ", "median pause s:.2f", "longest pause s:.2f"))
            for name, label in (
                ("puts", "Puts by one caller"),
                ("transfers", "Transactions by six callers"),
            )
        ],
    ),
    "failures": Measurements(
        ("Event", "Repetitions:", "Longest pause (s):"),
        [
            ("stop", "The leader is stopped with SIGTERM", "{rounds}", "{longest gap s, stop}"),
            ("stop", "Leadership is transferred", "{rounds}", "{longest gap s, transfer}"),
            ("kill-all", "All nodes are killed with `kill -9` and restarted", "{rounds}", "{longest gap s}"),
        ],
    ),
    "catch-up": Measurements(
        ("Writes missed:", "Time to catch up (s):", "p99 before (ms):", "p99 while catching up (ms):"),
        [("away", "{writes missed}", "{back after s}", "{p99 alone ms}", "{p99 meanwhile ms}")],
    ),
    "replace-node": Measurements(
        ("Replaced node", "The running leader:", "A dead follower:"),
        [
            ("replace-node", "Keys", "{keys}", "{keys}"),
            ("replace-node", "Other requests/s", "{requests/s}", "{requests/s}"),
            _replacement("Duration", "took s", " s"),
            _replacement("p99 latency before", "p99 before ms", " ms"),
            _replacement("p99 latency meanwhile", "p99 during ms", " ms"),
            _replacement("p99 latency meanwhile, relative to before", "p99 ratio"),
            _replacement("Longest latency before", "longest before ms", " ms"),
            _replacement("Longest latency meanwhile", "longest during ms", " ms"),
            _replacement("Failed requests", "errors"),
            _replacement("Peak memory of the existing nodes", "peak MiB, existing nodes", " MiB"),
            _replacement("Peak memory of the new node", "peak MiB, new node", " MiB"),
        ],
    ),
    "backup": Measurements(
        (
            "Command",
            "Keys:",
            "Time (s):",
            "Keys/s:",
            "Client CPU (s):",
            "CPU of all nodes (s):",
            "Client memory (MiB):",
        ),
        [
            _backup_cost(label, name, size)
            for name, label in (
                ("backup", "`backup create`"),
                ("verify", "`backup verify`"),
                ("restore 1", "`restore` into 1 node"),
                ("restore 3", "`restore` into 3 nodes"),
                ("restore 5", "`restore` into 5 nodes"),
            )
            for size in (0, 1)
        ],
        "The files have {file MiB[0]} and {file MiB[1]} MiB. Memory is the peak of the command's process.",
    ),
    "backup-latency": Measurements(
        ("Keys:", "Requests/s:", "p99 alone (ms):", "p99 during backups (ms):", "Ratio:", "Failed requests:"),
        [
            (
                "backup",
                f"{{keys[{size}]}}",
                "{requests/s}",
                *(f"{{{name}[{size}]}}" for name in ("p99 before ms", "p99 during ms", "p99 ratio", "errors")),
            )
            for size in (0, 1)
        ],
    ),
    "overload": Measurements(
        ("Value bytes:", "Sustainable:", "Offered:", "Held back:", "Rejected:", "Completed:", "Afterwards:"),
        _by_value_size("sustainable/s", "offered/s", "held back/s", "refused/s", "done/s", "after/s"),
    ),
    "overload-latency": Measurements(
        ("Value bytes:", "Sustainable load:", "Overload:", "Afterwards:", "Peak memory of each node (MiB):"),
        _by_value_size("sustainable p50/p99 ms", "overload p50/p99 ms", "after p50/p99 ms", "peak MiB"),
    ),
    "cost": Measurements(
        ("CPU time per request (µs)", "Client:", "Busiest node:", "Second node:", "Third node:"),
        [("cost", name.title(), *_cells(f"{name} us", "[0]", "[1]", "[2]", "[3]")) for name in (*OPERATIONS, "delete")],
    ),
}
"""The tables of docs/performance.md, by the name of their block."""


def headlines(results: Results) -> str:
    """Render the README's figures, and say what they compare."""
    python = _python_clients(
        "Ostraka's throughput divided by etcd's",
        "ratio:.2f",
        "Both systems are called from Python: Ostraka through its SDK, and etcd through python-etcd3 or aetcd.",
    )
    killed = results["failover"]
    comparison = "Ostraka's SDK combines concurrent calls into one message, while etcd's clients send one RPC per call."
    pause = "When the leader was killed {rounds} times, puts paused for at most {puts, longest pause s:.2f} s"
    failover = f"{killed.fill(pause)} ({killed.date})."
    return "\n\n".join((python.render(results), comparison, failover))
