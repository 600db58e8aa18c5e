"""Tests in virtual time how `lock` and `elect` stop a command, including one that cannot be killed."""

import asyncio
import signal
from types import SimpleNamespace

import pytest

from ostraka_cli.common.process.child import Child
from ostraka_cli.common.process.guarded_command import Guard, GuardedCommand, StopPolicy
from ostraka_cli.common.process.signals import Received, Signals
from ostraka_cli.common.process.tree import Process
from ostraka_cli.common.session import Failure
from tests.rigs.clocks import VirtualClock, virtual_time

KILL_AFTER_S = 7.0


class Job(Child):
    """A running command with one background process, which ignores SIGTERM."""

    def __init__(self, clock: VirtualClock, *, killable: bool, ttl: float = 1e6) -> None:
        super().__init__()
        self.tree = SimpleNamespace(running=lambda: {Process(41, "0"): None})
        self.is_fully_tracked = True
        self.started.set()
        self.stops: list[tuple[float, bool]] = []
        self.lost, self.signals = asyncio.Event(), Signals()
        self._clock, self._killable = clock, killable
        self.valid_until = clock.now() + ttl
        guard = Guard("door", lambda: not self.lost.is_set(), self.lost, ttl, lambda: self.valid_until)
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

    def set_deadline(self, deadline: float) -> None:
        self.deadline = deadline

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


@pytest.mark.parametrize(("ttl", "grace_s"), [(15, 5), (60, KILL_AFTER_S)])
@virtual_time
async def test_a_job_whose_lock_is_not_renewed_is_dead_at_the_expiry(clock: VirtualClock, ttl, grace_s) -> None:
    job = Job(clock, killable=True, ttl=ttl)
    await clock.sleep(ttl / 3)
    job.valid_until = clock.now() + ttl  # This is the last renewal.
    with pytest.raises(Failure, match="could not be renewed in time, and job was stopped"):
        await job.run
    assert job.stops == [(pytest.approx(job.valid_until - grace_s), False), (pytest.approx(job.valid_until), True)]


@virtual_time
async def test_the_deadline_of_the_job_follows_the_renewals(clock: VirtualClock) -> None:
    job = Job(clock, killable=True, ttl=12)
    for _ in range(5):
        await clock.sleep(2)
        job.valid_until = clock.now() + 12
        await clock.sleep(2)
        assert job.deadline == job.valid_until
    job.run.cancel()


@virtual_time
async def test_a_job_that_is_seen_to_end_only_after_the_loss_is_no_success(clock: VirtualClock) -> None:
    job = Job(clock, killable=True)
    for event in (job.lost, job.exited, job.ended):
        event.set()
    with pytest.raises(Failure, match="another holder may have run") as failure:
        await job.run
    assert failure.value.code == 4


@virtual_time
async def test_the_expiry_shortens_the_time_that_a_signal_has_granted(clock: VirtualClock) -> None:
    job = Job(clock, killable=True, ttl=6)
    await clock.sleep(1)
    job.signals.receiver(Received(signal.SIGTERM, from_terminal=False))
    with pytest.raises(Failure):
        await job.run
    assert job.stops[-1] == (pytest.approx(job.valid_until), True)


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
