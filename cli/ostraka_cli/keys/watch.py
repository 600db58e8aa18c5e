"""The `watch` command, which prints the changes to keys or runs a command for each of them."""

import functools
import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf
from typing import Any, Literal

import click

from ostraka._core.state.base import core_of
from ostraka.errors import Compacted
from ostraka_cli.common.exits import SIGNAL_BASE, Exit
from ostraka_cli.common.output.console import printable
from ostraka_cli.common.output.events import json_line, text_line
from ostraka_cli.common.output.stream import check_reader, write_now
from ostraka_cli.common.parameters import REVISION, Seconds, as_usage_error, check_selection, optional_bytes
from ostraka_cli.common.process.event_command import run_for_event
from ostraka_cli.common.process.guarded_command import notify
from ostraka_cli.common.process.signals import Signals
from ostraka_cli.common.session import Failure, Session, pass_session
lazy from ostraka._aio.watches.watch import Watch
lazy from ostraka._protocol.position import Position
lazy from ostraka._protocol.values import Event
lazy from ostraka.aio import Client

CHECK_INTERVAL_S = 0.5
"""The interval at which a waiting watch notes its position, and checks that its output still has a reader."""


@dataclass(frozen=True)
class WatchOptions:
    """The arguments of `ostraka watch`."""

    key: str | None
    range_end: str | None
    prefix: str | None
    initial: bool
    after: int | Position | None
    until: int | Position | None
    prev: bool
    only: Literal["put", "delete"] | None
    unordered: bool
    limit: int | None
    idle: float | None
    script: str | None

    def check(self) -> None:
        """Raise UsageError if the arguments contradict each other."""
        check_selection(self.key, self.range_end, self.prefix)
        is_script_blank = self.script is not None and not self.script.strip()
        if "" in (self.key, self.range_end) or is_script_blank:
            raise click.UsageError("KEY, --range-end and --exec must not be empty; check for an unset shell variable")
        if self.until is not None and self.after is None:
            raise click.UsageError("--until requires --after, because it must not be in the future")
        if self.initial and self.only == "delete":
            raise click.UsageError("--initial cannot be combined with --only delete, because it prints keys as puts")


@click.command()
@click.argument("key", required=False)
@click.option("--range-end", metavar="END", help="Watch the keys from KEY (inclusive) to END (exclusive).")
@click.option("--prefix", help="Watch the keys with this prefix. An empty prefix selects all keys.")
@click.option("--initial", is_flag=True, help="First print the keys that exist at the start, as puts.")
@click.option(
    "--after",
    type=REVISION,
    metavar="POSITION",
    help="Start after this position. A revision number needs one key, or --unordered and one shard. [default: now]",
)
@click.option(
    "--until",
    type=REVISION,
    metavar="POSITION",
    help="Stop at this position or revision, which must not be in the future. This requires --after.",
)
@click.option("--prev", is_flag=True, help="Also print the previous value.")
@click.option(
    "--only", type=click.Choice(("put", "delete"), case_sensitive=False), help="Print only this kind of event."
)
@click.option(
    "--unordered",
    is_flag=True,
    help="Print each shard's changes as they arrive. The watch then continues while another shard is down, but divides "
    "cross-shard transactions.",
)
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    metavar="N",
    help="Stop after N events. The other changes of the last transaction are printed too, so that none is repeated "
    "when you resume.",
)
@click.option(
    "--idle",
    type=Seconds(min=0),
    metavar="SECONDS",
    help="Stop when there has been no event for this duration. Use 0 to stop as soon as the watch has caught up.",
)
@click.option("--exec", "script", metavar="COMMAND", help="Run this shell command for each event instead of printing.")
@pass_session
def watch(session: Session, **flags: Any) -> int:
    """Print changes to keys as they happen.

    Each event is one line with "put" or "delete", the key and the value, separated by tabs. Unprintable bytes are shown
    as \\xNN. With --json, each event is one line of JSON with the exact data and the position from which to resume.
    The events of a transaction are printed together, and all but the last have "more": true.

    The watch continues through leader changes and outages, which it reports on standard error. When it stops, it prints
    the position to pass to --after in order to resume. The exit code is 3 if --idle ends the watch before --limit is
    reached or during an outage, and 4 if the changes after its position have been compacted.

    With --exec, COMMAND runs in /bin/sh, for one event at a time. It receives the value on standard input, and the
    variables OSTRAKA_EVENT_KIND, OSTRAKA_EVENT_KEY, OSTRAKA_EVENT_REVISION and OSTRAKA_EVENT_POSITION. If COMMAND
    fails, the watch stops with the same exit code. See `ostraka docs commands#details-of-watch`.

    \b
    Examples:
      ostraka watch greeting
      ostraka watch --prefix flags/ --initial
      ostraka watch --prefix orders/ --after "$position" --json
      ostraka watch jobs/17/result --initial --limit 1 --idle 10min
      ostraka watch config --initial --only put --exec 'cat > app.conf'
    """
    options = WatchOptions(**flags)
    options.check()
    with Signals(has_supervisor=False) as signals, _reporting_interruptions():
        code = session.run(lambda client: signals.run(Follower(session, client, options, signals).run))
    signals.reraise_interrupt(code)
    return code


class Follower:
    """Handles the events of one `ostraka watch`, and tracks the position up to which they have been handled."""

    def __init__(self, session: Session, client: Client, options: WatchOptions, signals: Signals) -> None:
        self._session = session
        self._options = options
        self._signals = signals
        self._clock = core_of(client).clock
        key, end, prefix = map(optional_bytes, (options.key, options.range_end, options.prefix))
        self._open = functools.partial(
            client.watch, key, end, prefix=prefix, only=options.only, ordered=not options.unordered
        )
        self._position: Position | None = None
        """The position up to which all events are handled, or None until the initial state has been handled."""

    async def run(self) -> int:
        """Watch until a stop condition is met, and return the exit code. Raises Failure and the SDK's errors."""
        options = self._options
        with as_usage_error():
            watch = self._open(after=options.after, until=options.until, initial=options.initial, prev_kv=options.prev)
        try:
            async with watch:
                self._position = watch.position
                with self._reporting_position():
                    return await self._follow(watch)
        except Compacted as error:
            raise Failure(
                f"{error.what}: {error.why}. The watch cannot continue without missing changes. To start again from "
                "the current state, run it with --initial and without --after. To keep more history, raise the "
                "settings history.age_ms and history.revisions.",
                Exit.REFUSED,
            ) from error

    async def _follow(self, watch: Watch) -> int:
        limit = self._options.limit
        count = 0
        if sys.stderr.isatty():
            notify("Watching for changes. Press Ctrl-C to stop.")

        while limit is None or count < limit:
            events = await self._next_transaction(watch)
            if not events:
                break

            for number, event in enumerate(events, 1):
                # A position covers a whole transaction, so it advances only with its last event.
                position = watch.position if number == len(events) else self._position
                code = await self._handle(event, position)
                if code == Exit.OK:
                    self._position = position
                    count += 1

                if self._signals.terminating is not None:
                    return SIGNAL_BASE + self._signals.terminating
                if code != Exit.OK:
                    notify(f"Error: the command exited with code {code} for the {event.kind} of {printable(event.key)}")
                    return code
                if event.initial and count == limit:  # Unlike a transaction, the initial state need not be completed.
                    break

        # Reaching --until closes the watch. If it is still open before the limit, --idle has ended the loop.
        if limit is not None and count < limit and not watch.closed:
            raise Failure(f"no event within {self._options.idle:g} s; got {count} of {limit}", Exit.UNAVAILABLE)
        return Exit.OK

    async def _handle(self, event: Event, position: Position | None) -> int:
        """Run the user's command for an event or print the event, and return an exit code."""
        script = self._options.script
        if script is not None:
            code = await run_for_event(script, event, position, self._signals)
            if code:
                return code

        if self._session.json:
            await write_now(json_line(event, position, prev=self._options.prev))
        elif script is None:
            await write_now(text_line(event))
        return Exit.OK

    async def _next_transaction(self, watch: Watch) -> Sequence[Event]:
        """Return the events of the next transaction, or none if the watch has ended or has been idle for too long."""
        idle_s = inf if self._options.idle is None else self._options.idle
        idle_at = self._clock.now() + idle_s
        while True:
            until_idle_s = max(0, idle_at - self._clock.now())
            events = await watch.poll_revision(min(CHECK_INTERVAL_S, until_idle_s))
            if events:
                return events

            self._position = watch.position
            if watch.closed:
                return ()
            check_reader()
            if self._clock.now() >= idle_at:
                is_caught_up = await self._catch_up()
                if is_caught_up:
                    return ()
                idle_at = self._clock.now() + CHECK_INTERVAL_S

    async def _catch_up(self) -> bool:
        """Advance the position to the present if no event is outstanding, and return whether that was the case.

        The absence of events proves nothing, because the cluster may be unavailable. In that case, raises Retryable.
        """
        # A new watch starts at the cluster's current position.
        async with self._open() as present:
            goal = self._options.until or present.position
        if self._position is None:  # The initial state is still outstanding.
            return False

        # A watch up to that position ends without an event only if nothing is outstanding.
        async with self._open(after=self._position, until=goal) as rest:
            event = await rest.poll(self._session.timeout)
            if event is not None or not rest.closed:
                return False
            self._position = rest.position
            return True

    @contextmanager
    def _reporting_position(self) -> Iterator[None]:
        """Print how to resume when the block ends, unless resuming is impossible."""
        can_resume = True
        try:
            yield
        except Compacted:
            can_resume = False
            raise
        finally:
            if can_resume and self._position is None:
                notify("Stopped during the initial state. To resume, run the same command again.")
            elif can_resume:
                change = "replace --initial with" if self._options.initial else "use"
                notify(f"To resume, {change} --after {self._position}")


class _InterruptionHandler(logging.Handler):
    """Prints the SDK's log messages about the watch, which report the cause and the end of each outage."""

    def emit(self, record: logging.LogRecord) -> None:
        message = record.getMessage()
        if message.startswith("the watch "):  # `Watch` begins its messages with its name, "the watch of KEYS".
            notify(message[0].upper() + message[1:])


@contextmanager
def _reporting_interruptions() -> Iterator[None]:
    logger = logging.getLogger("ostraka")
    handler = _InterruptionHandler()
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
