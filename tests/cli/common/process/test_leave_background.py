"""With --leave-background, only a command that has exited under its lock may leave processes behind."""

import asyncio
from types import SimpleNamespace

import pytest

from ostraka_cli.common.process.child import Child
from ostraka_cli.common.process.guarded_command import Guard, GuardedCommand, StopPolicy
from ostraka_cli.common.process.signals import Signals
from ostraka_cli.common.session import Failure
from tests.rigs.clocks import virtual_time


class Running(Child):
    """A command that runs until it is terminated."""

    def __init__(self):
        super().__init__()
        self.tree = SimpleNamespace(running=dict)
        self.is_fully_tracked = True
        self.started.set()

    def terminate(self, *, force):
        self.exited.set()
        self.ended.set()

    def forward(self, received): ...

    def set_deadline(self, deadline): ...

    def close(self): ...


@virtual_time
async def test_a_running_command_is_stopped_when_its_lock_is_lost(clock):
    child = Running()
    lost = asyncio.Event()
    clock.call_at(clock.now() + 1, lost.set)
    guard = Guard("door", lambda: not lost.is_set(), lost, 60, lambda: clock.now() + 60)
    command = GuardedCommand("job", child, guard, StopPolicy(5, leave_background=True), clock)

    with pytest.raises(Failure, match="lock door was lost, and job was stopped"):
        await command.run(Signals())
    assert child.ended.is_set()
