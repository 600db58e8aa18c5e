"""Runs a command under a held lock, and decides when the lock may be released.

Invariants:

1. While the lock is held, `GuardedCommand.run` returns only after the command's whole process tree has ended. The only
   exception is `leave_background`, which the user has to request.
2. If the lock is lost or about to expire, the tree is stopped. It gets SIGKILL no later than at the expiry. A stop is
   reported only if it was observed.
3. The tree does not run while this process is suspended by job control, because the lock is not renewed then.

SIGSTOP and SIGKILL cannot be caught. On Linux, `subreaper.py` enforces the expiry after either.
"""

import asyncio
import math
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from ostraka._util.clock import Clock
from ostraka_cli.common.exits import SIGNAL_BASE, Exit
from ostraka_cli.common.output.console import note
from ostraka_cli.common.process.child import Child
from ostraka_cli.common.process.signals import SUSPENDING, TERMINATING, Received, Signals
from ostraka_cli.common.session import Failure

GRACE_SHARE_MAX = 1 / 3
"""The fraction of the TTL by which SIGTERM can precede the expiry. Renewals have another third in which to succeed."""
DEADLINES_PER_TTL = 10
"""The updates of the supervisor's deadline per TTL. If this process freezes, the job loses at most one interval."""
KILL_PASSES = 50
"""The number of SIGKILLs after which a process is reported as impossible to stop."""
KILL_INTERVAL_S = 0.1
SUSPEND_PASSES = 10
"""The number of intervals that a command gets after Ctrl-Z to restore the terminal and suspend itself."""
SUSPEND_INTERVAL_S = 0.02

CANNOT_EXECUTE = 126
NOT_FOUND = 127


@dataclass(frozen=True)
class Guard:
    """The lock under which `ostraka lock` runs a command: its name, and ways to find out whether it is still held."""

    name: str
    is_held: Callable[[], bool]
    lost: asyncio.Event
    ttl: float = math.inf
    valid_until: Callable[[], float] = field(default=lambda: math.inf)
    """Returns the time before which the lock cannot expire. Renewals postpone it."""


@dataclass(frozen=True)
class StopPolicy:
    """The options of `ostraka lock` that control when a command's processes are killed or left running."""

    kill_after: float
    leave_background: bool


class GuardedCommand:
    """Supervises a command that runs under a lock: relays signals to it, and stops it if the lock is lost."""

    def __init__(self, program: str, child: Child, guard: Guard, policy: StopPolicy, clock: Clock) -> None:
        self._program = program
        self._child = child
        self._guard = guard
        self._policy = policy
        self._clock = clock
        self._pending: asyncio.Queue[Received] = asyncio.Queue()
        self._forwarded: set[int] = set()
        self._terminating = asyncio.Event()
        """Set when a signal has ended the job, so that the command's remaining processes are stopped, not awaited."""
        self._endangered = asyncio.Event()
        """Set when the lock is lost, or so close to its expiry that the command must be stopped."""
        self._expires_at = guard.valid_until()

    async def run(self, signals: Signals) -> int:
        """Wait for the command and return its exit code. Raises Failure if its lock is lost before it has ended."""
        signals.receiver = self._enqueue
        relay = asyncio.create_task(self._relay(signals))
        watchdog = asyncio.create_task(self._watch_lock())
        try:
            code = await self._wait()
        except Failure:  # The lock was lost, and `_stop` has already killed every process that it could.
            raise
        except BaseException:
            await self._kill()  # The caller is about to release the lock.
            raise
        finally:
            signals.ignore()
            relay.cancel()
            watchdog.cancel()
            self._child.close()

        if self._child.has_expired:
            raise self._loss_failure()
        if self._child.error is None and not self._guard.is_held():
            raise Failure(
                f"lock {self._guard.name} was lost before {self._program} was seen to exit, with code {code}, so "
                "another holder may have run at the same time",
                Exit.REFUSED,
            )
        return code

    async def _wait(self) -> int:
        """Wait until the command and its descendants have ended or were stopped, and return the exit code."""
        child = self._child
        endangered = self._endangered
        await child.started.wait()
        if child.error is not None:
            return report_start_error(self._program, child.error)

        was_tracked = child.is_fully_tracked
        await _any_of(child.exited, endangered)

        # A signal that has killed the command was meant to end the job, so the processes left behind are stopped too.
        died_of_forwarded_signal = child.exited.is_set() and child.code - SIGNAL_BASE in self._forwarded
        if died_of_forwarded_signal:
            self._terminating.set()

        has_left_background = not child.ended.is_set()
        must_be_stopped = endangered.is_set() or self._terminating.is_set()
        if has_left_background and not must_be_stopped:
            if self._policy.leave_background:
                return child.code
            if sys.stderr.isatty():
                notify(f"{self._program} has exited; waiting for its background processes ({self._pids()})")
            await _any_of(child.ended, endangered, self._terminating)

        if not child.ended.is_set():
            await self._stop()
            if endangered.is_set():
                raise self._loss_failure()
        elif was_tracked and not child.is_fully_tracked:
            notify(f"warning: the supervisor of {self._program} was killed, so some processes may still be running")
        return child.code

    async def _watch_lock(self) -> None:
        """Set `_endangered` if the lock is lost, or if only the time between SIGTERM and SIGKILL is left of it."""
        lost = self._guard.lost
        grace_s = min(self._policy.kill_after, self._guard.ttl * GRACE_SHARE_MAX)
        while not lost.is_set() and (left_s := self._update_deadline() - grace_s - self._clock.now()) > 0:
            pause_s = min(left_s, self._guard.ttl / DEADLINES_PER_TTL)
            await (lost.wait() if math.isinf(pause_s) else self._wait_for(lost, pause_s))
        self._endangered.set()

    def _update_deadline(self) -> float:
        """Make the lock's current expiry the child's deadline, and return it. A forced release does not lower it."""
        self._expires_at = max(self._expires_at, self._guard.valid_until())
        self._child.set_deadline(self._expires_at)
        return self._expires_at

    async def _stop(self) -> None:
        """Stop the command and its descendants. If some cannot be killed, keep holding the lock while they run."""
        child = self._child
        name = self._guard.name
        kill_at = self._clock.now() + self._policy.kill_after

        def grace_left_s() -> float:
            return min(kill_at, self._update_deadline()) - self._clock.now()

        if grace_left_s() > 0:
            child.terminate(force=False)
        while not child.ended.is_set() and (left_s := grace_left_s()) > 0:
            await self._wait_for(child.ended, left_s)
        await self._kill()

        if not child.ended.is_set() and not self._guard.lost.is_set():
            notify(
                f"warning: {self._program} could not be stopped ({self._pids()}); holding lock {name} until it exits"
            )
            await _any_of(child.ended, self._guard.lost)

    def _loss_failure(self) -> Failure:
        """Return the error for a lost lock, which says how far the command is known to have stopped."""
        child = self._child
        if not child.ended.is_set():
            outcome = f"could not be stopped ({self._pids()}): it is still running without the lock"
        elif child.is_fully_tracked:
            outcome = "was stopped"
        else:
            outcome = "has exited, but processes that it started may still be running"
        cause = "was lost" if self._guard.lost.is_set() else "was lost or could not be renewed in time"
        return Failure(f"lock {self._guard.name} {cause}, and {self._program} {outcome}", Exit.REFUSED)

    async def _kill(self) -> None:
        for _ in range(KILL_PASSES):
            if self._child.ended.is_set():
                return
            self._child.terminate(force=True)
            await self._wait_for(self._child.ended, KILL_INTERVAL_S)

    async def _wait_for(self, event: asyncio.Event, seconds: float) -> None:
        expired = asyncio.Event()
        timer = self._clock.call_at(self._clock.now() + seconds, expired.set)
        try:
            await _any_of(event, expired)
        finally:
            timer.cancel()

    def _enqueue(self, received: Received) -> None:
        # The terminal cannot have sent the signal to a command that did not exist yet.
        if not self._child.started.is_set():
            received = Received(received.number, from_terminal=False)
        self._pending.put_nowait(received)

    async def _relay(self, signals: Signals) -> None:
        await self._child.started.wait()
        while not self._child.ended.is_set():
            received = await self._pending.get()
            self._forwarded.add(received.number)
            if received.number in TERMINATING:
                self._terminating.set()
                if self._child.exited.is_set():
                    continue  # `_stop` sends SIGTERM to the remaining processes.
            self._child.forward(received)
            if received.number in SUSPENDING:
                await self._suspend(signals)

    async def _suspend(self, signals: Signals) -> None:
        """Handle Ctrl-Z by suspending the command's processes together with this process.

        The command is resumed only if its lock is still held.
        """
        tree = self._child.tree
        for _ in range(SUSPEND_PASSES):
            if all(status.suspended for status in tree.running().values()):
                break
            await self._clock.sleep(SUSPEND_INTERVAL_S)

        tree.freeze()
        signals.suspend()  # This returns when the job is resumed.
        if self._guard.is_held():
            tree.resume()
        else:
            self._guard.lost.set()

    def _pids(self) -> str:
        pids = sorted(process.pid for process in self._child.tree.running())
        return f"PID {', '.join(map(str, pids))}" if pids else "PID unknown"


def report_start_error(program: str, error: OSError) -> int:
    """Print why `program` could not be started, and return the exit code that a shell uses for that error."""
    notify(f"Error: cannot run {program}: {error.strerror}")
    return NOT_FOUND if isinstance(error, FileNotFoundError) else CANNOT_EXECUTE


def notify(message: str) -> None:
    """Print a message to standard error. A closed terminal or pipe must not change the outcome of the command."""
    with suppress(OSError):
        note(message)


async def _any_of(*events: asyncio.Event) -> None:
    waits = [asyncio.create_task(event.wait()) for event in events]
    try:
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()
