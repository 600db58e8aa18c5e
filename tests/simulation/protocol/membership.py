"""Membership changes in the protocol tier, and the limits within which data may be destroyed.

A group cannot survive the loss of a quorum, or of the last copy of an entry. `Membership` sees all disks, and destroys
data only within those limits. A removed host is the exception: it disappears as soon as a later epoch has chosen an
entry, which is the only condition that the product checks.
"""

from collections.abc import Callable, Collection
from functools import partial
from random import Random

from ostraka_server.rules.epochs import encode_seal
from ostraka_server.wire.entry_pb2 import Entry
from tests.simulation.faults import Fault
from tests.simulation.protocol.driver import Life
from tests.simulation.protocol.host import Host
from tests.simulation.protocol.world import World

HOSTS_MAX = 8
RETRY_S = 0.02
"""How often a move checks whether it can be sealed, and whether its removed hosts can disappear."""
MOVE_S = 3.0
"""How long a move waits for a leader and for its new voters."""


class Membership:
    """Adds and removes hosts, and proposes seals. `hosts` holds the hosts that exist."""

    def __init__(self, world: World) -> None:
        self.active = True
        self.by_id = {me: Host(me, world) for me in range(1, world.plan.members + 1)}
        """Every host that has ever existed."""
        self.hosts = list(self.by_id.values())
        self._world = world
        self._trace = world.watch.trace
        self._agreement = world.watch.agreement
        self._seals: list[tuple[int, Collection[int]]] = []
        """The epoch and the next voters of every seal that was proposed."""

    # Hosts

    def add_learner(self, random: Random) -> Host | None:
        """Admit a new host, which either replays the log or starts without a store. Return None if there is no room."""
        if len(self.hosts) >= HOSTS_MAX:
            return None
        me = len(self.by_id) + 1
        self._world.admitted.add(me)
        base = min(self._agreement.chosen_through, random.randrange(2))
        host = self.by_id[me] = Host(me, self._world, base)
        self.hosts.append(host)
        self._trace.count(Fault.LEARNER)
        self._announce_peers(random)
        return host

    def wipe(self, host: Host, random: Random) -> None:
        """Destroy a host's disk and admit the host under a new ID, unless the group could not survive that."""
        is_intact = not any(each.disk.faulty or each.disk.lacks_store for each in self.hosts if each is not host)
        left = self._world.admitted - {host.me}
        if is_intact and all(2 * len(left.intersection(voters)) > len(voters) for voters in self._needed_voters()):
            self._trace.count(Fault.WIPED_DISK)
            self._destroy(host, random)
            self.add_learner(random)

    def _destroy(self, host: Host, random: Random) -> None:
        host.destroy()
        self.hosts.remove(host)
        self._world.admitted.remove(host.me)
        self._announce_peers(random)

    def _announce_peers(self, random: Random) -> None:
        for host in self.hosts:
            self._world.timeline.after(random.choice((0.0, 0.01, 0.5)), host.update_peers)

    # Moves

    def move(self, random: Random, on_proposed: Callable[[], None]) -> None:
        """Choose the next voters, and propose the seal once a leader serves and enough of them have caught up."""
        voters = sorted(self._world.admitted.intersection(self._agreement.epoch.voters))
        size = random.choice((len(self._agreement.epoch.voters),) * 4 + (1, 2, 3, 3, 4, 5))
        kept = random.sample(voters, min(len(voters), random.choice((0, size - 1, size - 1, size))))
        while len(self.hosts) - len(voters) < size - len(kept) and self.add_learner(random):
            pass
        spare = [host.me for host in self.hosts if host.me not in voters]
        chosen = kept + random.sample(spare, min(len(spare), size - len(kept)))
        self._seal(chosen or voters, random.choice((5, 100)), self._world.timeline.now + MOVE_S, random, on_proposed)

    def _seal(self, voters: list[int], lag: int, until: float, random: Random, on_proposed: Callable[[], None]) -> None:
        if not self.active or self._world.timeline.now > until or not self._world.admitted.issuperset(voters):
            return
        lives = [host.life for host in self.hosts if host.life is not None]
        leaders = [life for life in lives if life.replica.serving]
        through = self._agreement.chosen_through - lag
        current = [life for life in lives if life.me in voters and life.replica.decided_through >= through]
        if leaders and 2 * len(current) > len(voters):
            self._propose(random.choice(leaders), voters, random)
            on_proposed()
        else:
            self._world.timeline.after(RETRY_S, partial(self._seal, voters, lag, until, random, on_proposed))

    def _propose(self, leader: Life, voters: list[int], random: Random) -> None:
        """Propose a seal, which is occasionally one for the previous epoch."""
        epoch = leader.replica.epoch - (random.random() < 0.1)
        self._seals.append((epoch, voters))
        unique = Entry(number=len(self._seals)).SerializeToString()
        leader.write(encode_seal(epoch, dict.fromkeys(voters, "")) + unique)
        removed = [host for host in self.hosts if host.me not in voters and random.random() < 0.6]
        self._remove(removed, epoch, self._world.timeline.now + MOVE_S, random)

    def _remove(self, removed: list[Host], sealed: int, until: float, random: Random) -> None:
        epoch = self._agreement.epoch
        if epoch.number > sealed and self._agreement.chosen_through > epoch.began:
            named = {voter for voters in self._needed_voters() for voter in voters}
            for host in removed:
                if host in self.hosts and host.me not in named:
                    self._trace.count("host removed")
                    self._destroy(host, random)
        elif self._world.timeline.now < until:
            self._world.timeline.after(RETRY_S, partial(self._remove, removed, sealed, until, random))

    def _needed_voters(self) -> list[Collection[int]]:
        """Return the voters of the last epoch that has chosen an entry, and of all that may follow it."""
        agreement = self._agreement
        first = agreement.epoch_of(max(agreement.chosen_through, 1)).number
        begun = [epoch.voters for epoch in agreement.epochs if epoch.number >= first]
        return begun + [voters for epoch, voters in self._seals if epoch == agreement.epoch.number]

    # Limits for damage

    def expendable(self, host: Host, slots: Collection[int]) -> list[int]:
        """Return the slots of a host that may be damaged.

        Resolving a damaged slot can require a promise from every voter, so no slot is damaged while a voter is
        permanently gone. The vote of a sole voter is never damaged.
        """
        if not all(self._world.admitted.issuperset(voters) for voters in self._needed_voters()):
            return []
        damaged = {each.slot for other in self.hosts if other is not host for each in other.disk.faulty}
        chosen, others = self._agreement.chosen, self._other_voters(host)
        return [
            slot
            for slot in slots
            if slot not in damaged
            and list(self._agreement.epoch_of(slot).voters) != [host.me]
            and (slot not in chosen or any(other.disk.holds(slot, chosen[slot].payload) for other in others))
        ]

    def may_lose_store(self, host: Host) -> bool:
        """Return whether the host's own log or another voter's store can replace the host's store."""
        disk = host.disk
        needed = max([disk.base] + [each.slot for each in disk.faulty])
        return needed == 0 or any(other.disk.store.slot >= needed for other in self._other_voters(host))

    def _other_voters(self, host: Host) -> list[Host]:
        return [other for other in self.hosts if other is not host and other.me in self._agreement.epoch.voters]
