"""The injectors for the timed faults of the protocol tier."""

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import pairwise
from random import Random

from tests.simulation.faults import Fault
from tests.simulation.nemesis import Injector
from tests.simulation.network import Network
from tests.simulation.protocol.driver import Boundary
from tests.simulation.protocol.host import Host
from tests.simulation.protocol.machine import Packet, Snapshot
from tests.simulation.protocol.membership import Membership
from tests.simulation.protocol.world import World
from tests.simulation.recorder import Link


def _lasting(random: Random) -> float:
    """Draw the duration of a fault in seconds, from a brief interruption to several election timeouts."""
    return random.choice((0.1, 1.0, 6.0)) * random.uniform(0.5, 1.0)


class Injectors:
    """Holds an injector for each class in `by_fault`. Faults end after some time, or immediately on `calm`."""

    def __init__(self, world: World, network: Network[Packet], membership: Membership) -> None:
        self._world = world
        self._network = network
        self._membership = membership
        self._hosts = membership.hosts
        self._calm = False
        self.by_fault: dict[Fault, Injector] = {
            Fault.REPLAY: self._replay,
            Fault.PARTITION: self._partition,
            Fault.ASYMMETRIC: self._asymmetric,
            Fault.RING: self._ring,
            Fault.FLICKER: self._flicker,
            Fault.RESET: self._reset,
            Fault.CLOG: self._clog,
            Fault.CRASH: self._crash,
            Fault.SILENT_CRASH: self._crash_silently,
            Fault.CRASH_ALL: self._crash_all,
            Fault.CRASH_AT_BOUNDARY: self._crash_at_boundary,
            Fault.PAUSE: self._pause,
            Fault.DRIFT: self._drift,
            Fault.JUMP: self._jump,
            Fault.SLOW_SYNC: self._slow_sync,
            Fault.TRANSFER: self._transfer,
            Fault.DECAY: self._decay,
            Fault.LOST_STORE: self._lose_store,
            Fault.MEMBERSHIP: self._move,
            Fault.LEARNER: self._add_learner,
            Fault.WIPED_DISK: self._wipe,
        }

    def calm(self) -> None:
        """End all faults, and restart or resume every host."""
        self._calm = True
        self._membership.active = False
        self._network.calm()
        for host in self._hosts:
            host.start()
            assert host.life is not None
            host.life.crash_point = None
            host.life.sync_delay_s = 0.0
            host.clock.run_at(1.0)
            host.life.resume()
            host.life.end_apply_delays()

    def _fired(self, fault: Fault, times: int = 1) -> None:
        self._world.watch.trace.count(fault, times)

    # Network

    def _replay(self, random: Random) -> None:
        self._network.replay(random.randint(1, 30))

    def _partition(self, random: Random) -> None:
        """Separate the target from the rest, together with up to half of all hosts or with all learners."""
        others = random.sample(self._members(), random.randrange((len(self._hosts) + 1) // 2))
        learners = [me for me in self._members() if me not in self._world.watch.agreement.epoch.voters]
        if learners and random.random() < 0.5:
            others = learners
        side = {self._target(random).me, *others}
        if random.random() < 0.3:
            self._chase(side, random)
        else:
            self._block(Fault.PARTITION, random, self._links_across(side))

    def _chase(self, side: set[int], random: Random) -> None:
        """Cut off `side` until the next election, and then the winner, before it can announce its first decision.

        The following leader then finds entries of two ballots for one slot, and no replica that knows the chosen one.
        """
        links = self._links_across(side)
        self._fired(Fault.PARTITION, bool(links))
        self._network.block(links)

        def end(*, chases: bool) -> None:
            self._unblock(links)
            winners = {host.me for host in self._hosts if host.life is not None and host.life.replica.leads} - side
            if chases and links and not self._calm:
                self._block(Fault.PARTITION, random, self._links_across(winners))
            links.clear()

        def on_new_leader() -> None:
            if links:
                self._world.timeline.after(random.uniform(0, 0.01), partial(end, chases=True))

        self._world.on_new_leader.append(on_new_leader)
        self._world.timeline.after(3.0, partial(end, chases=False))

    def _asymmetric(self, random: Random) -> None:
        """Block either all outgoing or all incoming links of one host."""
        mute = self._target(random).me
        end = random.randrange(2)
        self._block(Fault.ASYMMETRIC, random, (link for link in self._links() if link[end] == mute))

    def _ring(self, random: Random) -> None:
        """Let each host reach only its neighbors in a random ring. With three hosts, disconnect one pair."""
        order = self._members()
        random.shuffle(order)
        near = {frozenset(pair) for pair in pairwise(order)}
        if len(order) > 3:
            near.add(frozenset((order[-1], order[0])))
        self._block(Fault.RING, random, (link for link in self._links() if frozenset(link) not in near))

    def _block(self, fault: Fault, random: Random, links: Iterable[Link]) -> None:
        blocked = list(links)
        if blocked:
            self._fired(fault)
            self._network.block(blocked)
            self._world.timeline.after(_lasting(random), lambda: self._unblock(blocked))

    def _unblock(self, links: Sequence[Link]) -> None:
        if not self._calm:
            self._network.unblock(links)

    def _flicker(self, random: Random) -> None:
        """Drop most outgoing messages of one host."""
        flickering = self._target(random).me
        links = [link for link in self._links() if link[0] == flickering]
        self._network.flicker(links, self._world.timeline.now + _lasting(random))

    def _clog(self, random: Random) -> None:
        links = [link for link in self._links() if random.random() < 0.4]
        if links:
            self._fired(Fault.CLOG)
            self._network.clog(links, self._world.timeline.now + _lasting(random))

    def _reset(self, random: Random) -> None:
        """Tell some hosts that their connections to the target have ended, although it keeps running."""
        self._fired(Fault.RESET)
        hosts = random.sample(self._hosts, random.randint(1, len(self._hosts)))
        self._report_loss(self._target(random), hosts, random)

    def _report_loss(self, lost: Host, hosts: Iterable[Host], random: Random) -> None:
        """Let each of `hosts` notice the loss after its own delay, possibly before the last messages have arrived."""

        def report(host: Host) -> None:
            if host.life is not None and host is not lost and not self._calm:
                host.life.suspect(lost.me, [each.me for each in self._hosts if each.life is not None])

        for host in hosts:
            self._world.timeline.after(random.choice((0.005, 0.2)) * random.random(), partial(report, host))

    # Replicas

    def _crash(self, random: Random) -> None:
        """Kill a process, whose peers notice that its connections have ended."""
        if self._down(host := self._target(random), random):
            self._fired(Fault.CRASH)
            self._report_loss(host, self._hosts, random)

    def _crash_silently(self, random: Random) -> None:
        if self._down(self._target(random), random):
            self._fired(Fault.SILENT_CRASH)

    def _crash_all(self, random: Random) -> None:
        were_up = [self._down(host, random) for host in self._hosts]
        if any(were_up):
            self._fired(Fault.CRASH_ALL)

    def _down(self, host: Host, random: Random) -> bool:
        self._world.timeline.after(_lasting(random), host.start)
        return host.crash()

    def _crash_at_boundary(self, random: Random) -> None:
        life = self._target(random).life
        if life is not None:
            self._fired(Fault.CRASH_AT_BOUNDARY)
            life.crash_point = random.choice(list(Boundary))

    def _pause(self, random: Random) -> None:
        life = self._target(random).life
        if life is not None:
            self._fired(Fault.PAUSE)
            life.pause()
            self._world.timeline.after(_lasting(random), life.resume)

    def _drift(self, random: Random) -> None:
        """Change the rate of one host's clock."""
        self._fired(Fault.DRIFT)
        host = self._target(random)
        host.clock.run_at(random.choice((0.1, 0.5, 0.9, 1.0, 1.1, 2.0, 10.0)))
        if host.life is not None:
            host.life.set_alarm()

    def _jump(self, random: Random) -> None:
        """Make one host's clock jump ahead."""
        self._fired(Fault.JUMP)
        host = self._target(random)
        host.clock.jump(_lasting(random))
        if host.life is not None:
            host.life.set_alarm()

    def _slow_sync(self, random: Random) -> None:
        life = self._target(random).life
        if life is not None:
            self._fired(Fault.SLOW_SYNC)
            life.sync_delay_s = random.uniform(0.05, 1.0)
            self._world.timeline.after(_lasting(random), partial(setattr, life, "sync_delay_s", 0.0))

    def _transfer(self, random: Random) -> None:
        for host in self._hosts:
            if host.life is not None and host.life.replica.leads:
                host.life.transfer(random.choice(self._members()))

    def _decay(self, random: Random) -> None:
        """Crash one host and damage some of its entries, but never the last readable copy of a slot."""
        if len(self._hosts) < 3:
            return
        host = random.choice(self._hosts)
        host.crash()
        candidates = self._membership.expendable(host, host.disk.readable[-50:])
        lost = random.sample(candidates, min(len(candidates), random.choice((1, 1, 3, 20))))
        for slot in lost:
            host.disk.damage(slot)
        self._fired(Fault.DECAY, len(lost))
        self._world.timeline.after(_lasting(random), host.start)

    def _lose_store(self, random: Random) -> None:
        host = self._target(random)
        if self._membership.may_lose_store(host):
            self._down(host, random)
            self._fired(Fault.LOST_STORE, host.disk.store.slot > 0)
            host.disk.store = Snapshot.empty(self._world.plan.members)

    # Membership

    def _move(self, random: Random) -> None:
        """Change the voters. A seal takes milliseconds, so some of the plan's other faults are timed to hit it."""
        others = sorted(self._world.plan.faults & self.by_fault.keys() - {Fault.MEMBERSHIP})

        def inject(fault: Fault) -> None:
            if not self._calm:
                self.by_fault[fault](random)

        def on_proposed() -> None:
            for _ in range(random.randrange(4) if others else 0):
                delay_s = random.choice((0.0, 0.01, 0.1)) * random.random()
                self._world.timeline.after(delay_s, partial(inject, random.choice(others)))

        self._membership.move(random, on_proposed)

    def _add_learner(self, random: Random) -> None:
        self._membership.add_learner(random)

    def _wipe(self, random: Random) -> None:
        self._membership.wipe(self._target(random), random)

    # Choices

    def _target(self, random: Random) -> Host:
        """Choose a host. Half of the time it is a leader, if there is one, because most bugs involve the leader."""
        leading = [host for host in self._hosts if host.life is not None and host.life.replica.leads]
        return random.choice(leading if leading and random.random() < 0.5 else self._hosts)

    def _members(self) -> list[int]:
        return [host.me for host in self._hosts]

    def _links_across(self, side: set[int]) -> list[Link]:
        return [link for link in self._links() if (link[0] in side) != (link[1] in side)]

    def _links(self) -> list[Link]:
        members = self._members()
        return [(source, target) for source in members for target in members if source != target]
