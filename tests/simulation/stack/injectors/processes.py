"""F9 to F13, F24 to F27, F30: faults of processes and their clocks."""

import asyncio
from collections.abc import Mapping
from functools import partial
from random import Random

from ostraka_server.replica.shard.transfer import transfer
from tests.simulation.faults import Fault
from tests.simulation.nemesis import Injector
from tests.simulation.recorder import State
from tests.simulation.stack.injectors.context import Scene, lasting
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.process import Process

STROBES = 10


class ProcessInjectors:
    """The injectors of process and clock faults, listed in `by_fault`."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._trace = scene.cluster.trace
        self.by_fault: Mapping[Fault, Injector] = {
            Fault.CRASH: self._crash,
            Fault.SILENT_CRASH: self._crash_silently,
            Fault.CRASH_ALL: self._crash_all,
            Fault.CRASH_AT_BOUNDARY: self._arm_crash,
            Fault.PAUSE: self._pause,
            Fault.SLOW_NODE: self._slow,
            Fault.JUMP: self._jump,
            Fault.DRIFT: self._drift,
            Fault.STROBE: self._strobe,
            Fault.SUSPEND: self._suspend,
            Fault.TRANSFER: self._transfer,
        }

    def calm(self) -> None:
        """Resume all processes at full speed, and restore the rates of their clocks."""
        for host in self._scene.hosts:
            host.crash_trigger.spare()
            self._set_rate(host, 1.0)
            if host.process is not None:
                self._resume(host, host.process)
                host.process.busy_s = host.busy_s

    def _crash(self, random: Random) -> None:
        host = self._scene.target(random)
        if self._scene.may_end(host):
            self._scene.fired(Fault.CRASH)
            self._scene.down(host, random)

    def _crash_silently(self, random: Random) -> None:
        """Take a machine off the network as it crashes, so that no reset tells its peers and clients."""
        host, cluster = self._scene.target(random), self._scene.cluster
        if self._scene.may_end(host):
            self._scene.fired(Fault.SILENT_CRASH)
            cluster.cut_off([host], lasting(random), clients_too=True)
            self._scene.down(host, random)

    def _crash_all(self, random: Random) -> None:
        up = [host for host in self._scene.hosts if self._scene.may_end(host)]
        if up:
            self._scene.fired(Fault.CRASH_ALL)
        for host in up:
            self._scene.down(host, random)

    def _arm_crash(self, random: Random) -> None:
        """Arm a crash at a crash point. The fault is counted when the crash happens."""
        host = self._scene.target(random)
        if self._scene.may_end(host):
            host.crash_trigger.choose(random, loses_power=self._scene.power_fails)

    def _pause(self, random: Random) -> None:
        self._stop_for(Fault.PAUSE, lasting(random), random)

    def _suspend(self, random: Random) -> None:
        """Pause a process long enough for its peers to close their connections."""
        self._stop_for(Fault.SUSPEND, random.uniform(4.0, 12.0), random)

    def _stop_for(self, fault: Fault, seconds: float, random: Random) -> None:
        host = self._scene.target(random)
        process = host.process
        if process is not None and not process.paused:
            self._scene.fired(fault)
            self._trace.state(host.number, State.PAUSED, True)
            process.pause()
            self._scene.timeline.after(seconds, partial(self._resume, host, process))

    def _resume(self, host: Host, process: Process) -> None:
        if process.paused and process.alive:
            self._trace.state(host.number, State.PAUSED, False)
            process.resume()

    def _slow(self, random: Random) -> None:
        host = self._scene.target(random)
        process = host.process
        if process is not None:
            self._scene.fired(Fault.SLOW_NODE)
            process.busy_s = random.choice((0.001, 0.01, 0.03))
            self._scene.timeline.after(lasting(random), partial(setattr, process, "busy_s", host.busy_s))

    def _jump(self, random: Random) -> None:
        """Advance a monotonic clock, and possibly set the wall clock forwards or backwards."""
        self._scene.fired(Fault.JUMP)
        host = self._scene.target(random)
        self._jump_clock(host, lasting(random))
        host.wall.put(random.choice((0, 60)) * random.uniform(-1, 1))

    def _drift(self, random: Random) -> None:
        """Change the rate of a clock."""
        self._scene.fired(Fault.DRIFT)
        self._set_rate(self._scene.target(random), random.choice((0.1, 0.5, 0.9, 1.0, 1.1, 2.0, 10.0)))

    def _strobe(self, random: Random) -> None:
        """Make a clock jump forwards repeatedly, and almost stop between the jumps."""
        self._scene.fired(Fault.STROBE)
        host, step = self._scene.target(random), random.uniform(0.05, 0.4)
        self._set_rate(host, 0.05)
        for number in range(1, STROBES + 1):
            self._scene.timeline.after(number * step, partial(self._jump_clock, host, step))
        self._scene.timeline.after((STROBES + 1) * step, partial(self._set_rate, host, 1.0))

    def _jump_clock(self, host: Host, seconds: float) -> None:
        host.clock.jump(seconds)
        self._reset(host)

    def _set_rate(self, host: Host, rate: float) -> None:
        host.clock.run_at(rate)
        self._reset(host)

    def _reset(self, host: Host) -> None:
        if host.process is not None and not host.process.paused:
            host.process.clock.reschedule()

    def _transfer(self, random: Random) -> None:
        """Transfer the leadership of a group, as an operator would."""
        number = self._scene.group(random)
        host = self._scene.cluster.leader_of(number)
        if host is not None and host.process is not None:
            self._scene.fired(Fault.TRANSFER)
            group, clock = host.up.replicas.groups[number], host.process.clock
            target = random.choice(sorted(group.voters))
            moving = transfer(group, target, clock, clock.now() + 2.0)
            host.process.start(moving).add_done_callback(_ignore_result)


def _ignore_result(task: asyncio.Task[str | None]) -> None:
    """Retrieve the task's exception, because a failed transfer is harmless."""
    if not task.cancelled():
        task.exception()
