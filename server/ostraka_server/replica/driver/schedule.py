"""Tracks which groups have work and when, and lets the driver sleep until then."""

import asyncio
from math import inf

from ostraka._util.clock import Clock, Timer
from ostraka_server.replica.shard.group import Group


class Schedule:
    """The groups that the driver must visit. Other groups cost no CPU time in its iterations.

    A group is *awake* if it has new input. It also has two deadlines: one for all its timers, and one for the timers of
    consensus alone, which are the only ones that run while the driver waits for the disk.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._awake: dict[Group, None] = {}  # A dictionary, unlike a set, has a deterministic order.
        self._deadlines: dict[Group, float] = {}
        self._consensus_deadlines: dict[Group, float] = {}
        self.has_work = False
        """Whether the driver must run another iteration."""
        self._is_interrupted = False
        self._sleeper: asyncio.Future[None] | None = None
        self._timer: Timer | None = None
        self._timer_at = inf

    @property
    def awake(self) -> list[Group]:
        """The groups that have input for the driver's next iteration."""
        return list(self._awake)

    @property
    def next_deadline(self) -> float:
        """The earliest time at which a group needs an iteration of the driver."""
        return min(self._deadlines.values(), default=inf)

    @property
    def next_consensus_deadline(self) -> float:
        """The earliest time at which a timer of consensus is due."""
        return min(self._consensus_deadlines.values(), default=inf)

    def is_awake(self, group: Group) -> bool:
        """Return whether the group has input for the driver's next iteration."""
        return group in self._awake

    def wake(self, group: Group) -> None:
        """Include a group in the driver's next iteration."""
        self._awake[group] = None
        self.has_work = True
        self.interrupt()

    def remove(self, group: Group) -> None:
        """Forget a group. It must not be woken or updated again."""
        for groups in (self._awake, self._deadlines, self._consensus_deadlines):
            groups.pop(group, None)

    def request_iteration(self) -> None:
        """Make the driver run another iteration."""
        self.has_work = True
        self.interrupt()

    def update(self, group: Group) -> None:
        """Read the group's deadlines again."""
        self._deadlines[group] = group.stepper.deadline
        self.update_consensus(group)

    def update_consensus(self, group: Group) -> None:
        """Read the group's consensus deadline again."""
        self._consensus_deadlines[group] = group.replica.deadline

    def set_timer_for(self, group: Group, deadline: float) -> None:
        """Give a group another deadline, and set the driver's timer, which may be sleeping past it."""
        if deadline < self._deadlines.get(group, inf):
            self._deadlines[group] = deadline
        self._set_timer(deadline)

    def due_and_idle(self, now: float) -> list[Group]:
        """Return the groups that have reached their deadline but have no input."""
        return [group for group, at in self._deadlines.items() if at <= now and group not in self._awake]

    def start_iteration(self, now: float) -> list[Group]:
        """Return the groups that have new input or have reached their deadline, and mark their input as handled."""
        awake = self._awake
        self._awake = {}
        self.has_work = False

        # A lone request need not visit every group.
        if len(awake) == 1 and now < self.next_deadline:
            (group,) = awake
            if group in self._deadlines:
                return [group]
        return [group for group, at in self._deadlines.items() if at <= now or group in awake]

    def wake_due_for_consensus(self, now: float) -> list[Group]:
        """Wake the groups that have reached their consensus deadline, and return all groups that have work."""
        for group, at in self._consensus_deadlines.items():
            if at <= now:
                self._awake[group] = None
        return self.awake

    def interrupt(self) -> None:
        """End the current `sleep`, or the next one if the driver is not sleeping."""
        self._is_interrupted = True
        if self._sleeper is not None and not self._sleeper.done():
            self._sleeper.set_result(None)

    async def sleep(self, until: float) -> None:
        """Return when interrupted, or at `until` at the latest. Only one task may call this.

        An earlier timer is left running, because an occasional early return is cheaper than resetting it every time.
        """
        self._set_timer(until)
        if not self._is_interrupted:
            self._sleeper = asyncio.get_running_loop().create_future()
            await self._sleeper
        self._is_interrupted = False

    def _set_timer(self, at: float) -> None:
        if at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._clock.call_at(at, self._on_timer)
            self._timer_at = at

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = inf
        self.request_iteration()
