"""Runs a load on an Ostraka cluster through the SDK, and reports throughput, latencies and errors.

Without --rate it runs a closed loop: each of the --callers sends its next request when the previous one completes.
This measures the cluster's capacity. With --rate it runs an open loop: requests start on a schedule, regardless of
earlier ones. Latency is then counted from the scheduled start, so that stalls are not hidden. In an open loop,
--callers limits the requests in flight; set it to several times the product of rate and latency.

Every request that is scheduled within the measured time counts, however late it completes. Percentiles are accurate to
1%. If the mix contains reads, every key is put once before the load starts.
"""

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from bench import clusters, machine, options, processes
from bench.report import Report, progress


def main() -> None:
    workload, arguments = options.parse(__doc__)
    write_plot = _plotter() if arguments.plot else None
    report = Report(workload, machine.describe())
    try:
        with _cluster(arguments.endpoints, arguments.directory) as endpoints:
            measure(endpoints, report, filling=workload.reads and not arguments.no_fill)
    except (processes.LoadFailed, clusters.NotStarted) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
    print(json.dumps(report.as_json()) if arguments.json else report.as_text())
    if write_plot:
        write_plot(report, arguments.plot)
    if not report.all.operations_per_s:
        sys.exit("no operation succeeded")


def measure(endpoints: list[str], report: Report, *, filling: bool) -> None:
    """Run the report's workload and add the results to the report. On a terminal, print one line per second."""
    for interval in processes.run(endpoints, report.workload, filling=filling):
        before = len(report.timeline)
        report.add(interval)
        if sys.stderr.isatty() and len(report.timeline) > before:
            print(progress(len(report.timeline), report.timeline[-1]), file=sys.stderr)


@contextmanager
def _cluster(endpoints: list[str] | None, directory: Path) -> Iterator[list[str]]:
    """Yield `endpoints`, or if there are none, those of a temporary cluster with its data below `directory`."""
    if endpoints:
        yield endpoints
        return
    with clusters.temporary(parent=directory) as cluster:
        yield cluster.endpoints.split(",")


def _plotter() -> Callable[[Report, Path], None]:
    """Import the plotting function before the load runs, so that a missing matplotlib does not waste the run."""
    try:
        from bench.plot import write
    except ModuleNotFoundError as error:
        sys.exit(f"--plot needs {error.name}, which `make venv` installs")
    return write


if __name__ == "__main__":
    main()
