"""Tests in virtual time how `lock` and `elect` stop a command, including one that cannot be killed."""

from __future__ import annotations

import asyncio
import signal
from types import SimpleNamespace

import pytest

from ostraka.cli.process.child import Child
from ostraka.cli.process.guarded_command import Guard, GuardedCommand, StopPolicy
from ostraka.cli.process.signals import Received, Signals
from ostraka.cli.process.tree import Process
from ostraka.cli.session import Failure
from tests.rigs.clocks import VirtualClock, virtual_time

KILL_AFTER_S = 7.0


class Job(Child):
    """A running command with one background process, which ignores SIGTERM."""

    def __init__(self, clock: VirtualClock, *, killable: bool) -> None:
        super().__init__()
        self.tree = SimpleNamespace(running=lambda: {Process(41, "0"): None})
        self.is_fully_tracked = True
        self.started.set()
        self.stops: list[tuple[float, bool]] = []
        self.lost, self.signals = asyncio.Event(), Signals()
        self._clock, self._killable = clock, killable
        guard = Guard("door", lambda: not self.lost.is_set(), self.lost)
        command = GuardedCommand("job", self, guard, StopPolicy(KILL_AFTER_S, leave_background=False), clock)
        self.run = asyncio.create_task(command.run(self.signals))

    def forward(self, received: Received) -> None:
        self.code = 128 + received.number
        self.exited.set()

    def terminate(self, *, force: bool) -> None:
        self.stops.append((self._clock.now(), force))
        if force and self._killable:
            self.exited.set()
            self.ended.set()

    def close(self) -> None:
        pass


@virtual_time
async def test_sigkill_follows_sigterm_after_the_configured_time(clock: VirtualClock) -> None:
    job = Job(clock, killable=True)
    job.lost.set()
    with pytest.raises(Failure, match="lock door was lost, and job was stopped"):
        await job.run
    (terminated_at, first), (killed_at, second) = job.stops
    assert (first, second, killed_at - terminated_at) == (False, True, pytest.approx(KILL_AFTER_S))


@virtual_time
async def test_a_process_that_survives_the_loss_of_the_lock_is_reported(clock: VirtualClock) -> None:
    job = Job(clock, killable=False)
    job.lost.set()
    with pytest.raises(Failure, match=r"could not be stopped \(PID 41\): it is still running without the lock"):
        await job.run


@virtual_time
async def test_a_process_that_survives_a_signal_keeps_the_lock_until_it_exits(clock: VirtualClock) -> None:
    job = Job(clock, killable=False)
    await clock.sleep(1)
    job.signals.receiver(Received(signal.SIGTERM, from_terminal=False))
    await clock.sleep(3600)
    assert job.stops and not job.run.done()
    job.ended.set()
    assert await job.run == 128 + signal.SIGTERM


@virtual_time
async def test_an_unexpected_exception_kills_the_processes_before_it_propagates(clock: VirtualClock) -> None:
    job = Job(clock, killable=True)
    await clock.sleep(1)
    job.run.cancel()
    with pytest.raises(asyncio.CancelledError):
        await job.run
    assert job.ended.is_set()
