"""The `verify` command, which checks the guarantees with concurrent workloads."""

import os
import shlex
import shutil
import sys
import textwrap
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import BinaryIO
lazy import asyncio
lazy from importlib.metadata import version

import click
from click.core import ParameterSource

from ostraka._util.extras import unable_to_run_nodes
from ostraka_cli.common.exits import SIGNAL_BASE, Exit
from ostraka_cli.common.output.console import note, printable, warn
from ostraka_cli.common.output.files import opened
from ostraka_cli.common.output.phrases import counted
from ostraka_cli.common.output.printer import Report, Table
from ostraka_cli.common.output.progress import status_display
from ostraka_cli.common.parameters import FileType, PathType, Seconds
from ostraka_cli.common.process.signals import TERMINATING, Received, Signals
from ostraka_cli.common.session import Failure, Session, pass_session
lazy from ostraka._core.state.base import core_of
lazy from ostraka._util.clock import SystemWallClock
lazy from ostraka.aio import Client
lazy from ostraka.errors import OstrakaError
lazy from ostraka.testing import Cluster, ClusterError
lazy from ostraka.v1.cluster_pb2 import StatusResponse
lazy from ostraka_cli.common.formats.input import Input
lazy from ostraka_cli.common.node_status import request_each
lazy from ostraka_cli.verify.checks import check_saved
lazy from ostraka_cli.verify.faults import Faults
lazy from ostraka_cli.verify.history import Circumstances, Round, dump
lazy from ostraka_cli.verify.report import page
lazy from ostraka_cli.verify.summary import COLUMNS, Subject, Summary, summarize, times_of
lazy from ostraka_cli.verify.timeline import EVENTS_MAX, Event
lazy from ostraka_cli.verify.verifier import Options, Verifier

EXITS = {"passed": Exit.OK, "violated": Exit.VIOLATED, "inconclusive": Exit.INCONCLUSIVE}
STATUS_TIMEOUT_S = 2.0
"""How long a node that is down can delay the result."""
EVENT_SHOWN_S = 10
"""How long the progress line shows the latest event."""
_OUTPUT = PathType(dir_okay=False, path_type=Path)


@click.command()
@click.option("--dev", is_flag=True, help="Start a throwaway cluster, and kill, freeze and replace its nodes.")
@click.option(
    "--duration",
    type=Seconds(min=0, min_open=True),
    default=60,
    metavar="SECONDS",
    show_default=True,
    help="How long the workloads run.",
)
@click.option(
    "--rate",
    type=click.IntRange(1, 10**6),
    default=100,
    metavar="N",
    show_default=True,
    help="Average number of requests per second.",
)
@click.option("--prefix", default="ostraka-verify/", show_default=True, help="Prefix of the keys and the lock.")
@click.option("--stale-reads", is_flag=True, help="Weaken the reads on purpose, to see how a violation is reported.")
@click.option("--report", type=_OUTPUT, metavar="FILE", help="Write an HTML page with a timeline.")
@click.option("--history", type=_OUTPUT, metavar="FILE", help="Save the whole history, and not only a violation's.")
@click.option("--check", type=FileType("rb"), metavar="FILE", help="Check a saved history again, without a cluster.")
@pass_session
def verify(
    session: Session,
    dev: bool,
    duration: float,
    rate: int,
    prefix: str,
    stale_reads: bool,
    report: Path | None,
    history: Path | None,
    check: BinaryIO | None,
) -> int:
    """Check the guarantees under a concurrent load.

    The command runs reads, writes, transfers between shards, fenced locks and a watch, and checks their history.
    Meanwhile, you can restart, disconnect, upgrade or replace nodes. It needs the permissions read, write and lock on
    its prefix, deletes its keys at the end, and never splits a shard. Ctrl-C ends the run early and shows the results.

    \b
    Exit codes:
      0   Every guarantee that the shards allowed to check has held.
      10  A guarantee was violated.
      11  The run was inconclusive, for example because too few operations succeeded.

    \b
    Examples:
      ostraka verify --dev
      ostraka verify --dev --stale-reads
      ostraka verify --duration 1h --report verify.html
    """
    if check is not None:
        return _check_again(session, check)
    if not prefix:
        raise click.BadParameter("the prefix must not be empty", param_hint="--prefix")
    run = _Run(session, Options(os.fsencode(prefix), duration, rate, stale_reads))
    try:
        code = run.execute(dev, report, history)
    finally:  # A file that cannot be written must not hide the result.
        if run.summary is not None:
            session.print(run.summary.document(), _terminal_report(run.summary))
            sys.stdout.flush()
    run.signals.reraise_interrupt(code)
    return code


def _dev_cluster(prefix: str) -> Cluster:
    problem = unable_to_run_nodes()
    if problem:
        raise Failure(problem, Exit.NOT_INSTALLED)
    note("Starting a throwaway cluster of 3 nodes.")
    try:
        return Cluster(split_at=[prefix + "m", prefix + "t"])
    except (ClusterError, ValueError) as error:
        raise Failure("\n".join([str(error), *getattr(error, "__notes__", ())]), Exit.UNAVAILABLE) from error


class _Run:
    """Connects a verifier to the terminal, the signals and the output files.

    The result is left in `summary` instead of being returned, so that it can be printed even if `execute` later fails
    to write a file. It stays None if the run fails before it has a result.
    """

    def __init__(self, session: Session, options: Options) -> None:
        self.summary: Summary | None = None
        self.signals = Signals(has_supervisor=False)
        self._session = session
        self._options = options
        self._history: BinaryIO | None = None
        """The file of --history, which receives every round."""
        self._violating: list[Round] = []
        """The rounds with a violation. They are collected only without --history."""
        self._interrupted_s: float | None = None
        """The time since the start at which a signal has stopped the run, if one has."""

    def execute(self, dev: bool, report: Path | None, history: Path | None) -> int:
        """Run the verifier, set `summary`, write the files, and return the exit code."""
        with ExitStack() as stack:
            html = stack.enter_context(opened(report)) if report else None
            self._history = stack.enter_context(opened(history)) if history else None

            session = self._session
            cluster = None
            if dev:
                cluster = stack.enter_context(_dev_cluster(os.fsdecode(self._options.prefix)))
                endpoints = cluster.endpoints.split(",")
                session = replace(session, endpoints=endpoints, tls={}, token_file=cluster.admin_token_file)
            with self.signals:
                return session.run(lambda client: self.signals.run(lambda: self._verify(client, cluster, html)))

    async def _verify(self, client: Client, cluster: Cluster | None, report: BinaryIO | None) -> int:
        verifier = Verifier(client, self._options, Random(), self._save)
        started_ms = SystemWallClock().unix_ms()
        self.signals.receiver = lambda received: self._interrupt(verifier, received)
        faults = None if cluster is None else Faults(cluster, client, verifier)

        with status_display(core_of(client).clock) as show, ExitStack() as undo:
            # The nodes are asked at the start and at the end, because they may be upgraded during the run.
            at_start = asyncio.create_task(_statuses(client))
            undo.callback(at_start.cancel)
            if faults:
                injecting = asyncio.create_task(faults.run())
                undo.callback(injecting.cancel)

            def show_progress() -> None:
                show(verifier.timeline.elapsed_s() / self._options.duration_s, _progress_line(verifier))

            await verifier.run(on_tick=show_progress)
            first_statuses = await at_start
            last_statuses = await _statuses(client)
            subject = _subject(verifier.cluster_id, first_statuses + last_statuses)

        notes = [faults.description()] if faults else []
        notes += self._notes(verifier)
        new_file = self._save_history(verifier)
        if new_file is not None:
            notes.append(f"The history is saved. To check it again, run: ostraka verify --check {new_file}")

        events: list[Event] = []
        if report:
            try:
                events = await _cluster_events(client, started_ms)
            except OstrakaError as error:
                notes.append(f"The report lacks the cluster's events: {error}")

        self.summary = summarize(verifier.findings, verifier.timeline.pauses, notes, subject)
        if report:
            html = page(self.summary, verifier.timeline, [*verifier.timeline.events, *events], started_ms)
            report.write(html.encode(errors="backslashreplace"))

        return self._exit_code(self.summary)

    def _exit_code(self, summary: Summary) -> int:
        """Return the exit code. A violation takes precedence over the signal that has ended the run."""
        signal_number = self.signals.terminating
        if signal_number and summary.result != "violated":
            return SIGNAL_BASE + signal_number
        return EXITS[summary.result]

    def _interrupt(self, verifier: Verifier, received: Received) -> None:
        """Stop the workloads at the first terminating signal. Unlike a cancellation, this still yields a result."""
        if received.number in TERMINATING and self._interrupted_s is None:
            self._interrupted_s = verifier.timeline.elapsed_s()
            verifier.stop(self._session.timeout)

    def _notes(self, verifier: Verifier) -> Iterator[str]:
        used = verifier.findings.circumstances.shards
        total = verifier.shards
        if self._interrupted_s is not None:
            yield f"The run was interrupted after {self._interrupted_s:.0f} s."
        if self._options.stale_reads:
            yield "The option --stale-reads weakened the reads, so a violation of linearizability is expected."
        if used < total:
            yield f"The keys were in {used} of the cluster's {total} shards. Use --prefix to test the others."
        if used == 1:
            key = shlex.quote(os.fsdecode(self._options.prefix) + "m")
            yield f"To check cross-shard transactions, split the prefix permanently with: ostraka split {key}"
        if not verifier.has_cleaned_up:
            yield "The verifier could not delete its keys. They expire within 15 minutes of the cluster's return."

    def _save(self, round: Round, is_correct: bool) -> None:
        if self._history:
            _write(self._history, [round])
        elif not is_correct:
            self._violating.append(round)

    def _save_history(self, verifier: Verifier) -> Path | None:
        """Complete the history file, or save the rounds that have a violation in a new file and return its path."""
        if self._history:
            _write(self._history, [verifier.findings.circumstances])
        elif self._violating:
            file = Path(f"ostraka-verify-{verifier.name}.jsonl")
            try:
                with opened(file) as out:
                    _write(out, [*self._violating, verifier.findings.circumstances])
            except click.ClickException as error:
                warn(f"the history was not saved: {error.message}")
            else:
                return file
        return None


def _write(out: BinaryIO, parts: Iterable[Round | Circumstances]) -> None:
    out.writelines(line.encode() for part in parts for line in dump(part))


def _progress_line(verifier: Verifier) -> str:
    timeline = verifier.timeline
    if verifier.is_stopping:
        return "Reading back the last writes"
    counts = f"{counted(timeline.succeeded.total(), 'operation')}, {counted(timeline.failed.total(), 'error')}"
    if not timeline.events or timeline.elapsed_s() - timeline.events[-1].at >= EVENT_SHOWN_S:
        return counts
    first_clause, _, _ = timeline.events[-1].text.partition(",")
    return f"{counts}. {first_clause.rstrip('.')}"


async def _statuses(client: Client) -> list[StatusResponse]:
    """Return the status of each node that reports it to this user."""
    try:
        members = await client.members(timeout=STATUS_TIMEOUT_S)
        nodes = await request_each(client, members.members, STATUS_TIMEOUT_S)
    except OstrakaError:
        return []
    return [node.response for node in nodes if not isinstance(node.response, OstrakaError)]


def _subject(cluster_id: int, statuses: Iterable[StatusResponse]) -> Subject:
    """Describe what was tested: the cluster, the releases of its nodes, and the version of this client."""
    own = [status for status in statuses if status.header.cluster == cluster_id]
    name = max((status.cluster_name for status in own), default="")  # This prefers a name that is not empty.
    releases = sorted({status.version for status in own})
    return Subject(id=f"{cluster_id:016x}", name=name, versions=releases, verifier_version=version("ostraka"))


async def _cluster_events(client: Client, started_ms: int) -> list[Event]:
    """Return the cluster's latest events since the start."""
    logged = [event for event in await client.events() if event.time_ms >= started_ms]
    return [Event((event.time_ms - started_ms) / 1000, "cluster", event.message) for event in logged[-EVENTS_MAX:]]


def _check_again(session: Session, file: BinaryIO) -> int:
    context = click.get_current_context()
    for name in context.params.keys() - {"check"}:
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"--check starts no run, so it cannot be combined with --{name.replace('_', '-')}")
    try:
        summary = summarize(check_saved(Input(file).text), {}, ())
    except ValueError as error:
        raise click.ClickException(f"{file.name} is not a history of `ostraka verify`: {error}") from error
    session.print(summary.document(), _terminal_report(summary))
    return EXITS[summary.result]


def _terminal_report(summary: Summary) -> Report:
    for title, (reasons, rows) in summary.violations.items():
        yield from _wrapped([f"Violation: {title}", *reasons])
        cells = [("->" if row.is_culprit else "", *times_of(row), printable(row.text)) for row in rows]
        yield Table(("", "START", "END", "OPERATION"), cells, breakable=("OPERATION",))
        yield ""

    columns = [column.upper() for column in COLUMNS]
    has_pauses = any(line.longest_pause_s is not None for line in summary.lines)
    yield Table(columns, [line.cells() for line in summary.lines], hidden=() if has_pauses else columns[-1:])
    yield ""

    subject = [summary.subject.sentence()] if summary.subject else []
    yield from _wrapped([summary.headline, *summary.doubts, *subject, *summary.notes])


def _wrapped(paragraphs: Iterable[str]) -> Iterator[str]:
    """Wrap paragraphs between words in a terminal. A command at the end of one gets its own line."""
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize
    for text in paragraphs:
        prose, has_command, command = printable(text).partition(": ostraka ")
        if has_command:
            prose += ":"
        yield from textwrap.wrap(prose, width, break_long_words=False, break_on_hyphens=False)
        if has_command:
            yield f"  ostraka {command}"
