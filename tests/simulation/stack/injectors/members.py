"""F28: operators add, replace and remove nodes through the SDK, and move nodes to other addresses.

An operator chooses its next change from the simulator's state, so most requests are valid when they are sent. It does
not wait for a good moment, and sometimes another operator acts concurrently.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random

from ostraka.errors import ChangeIncomplete, ChangeRejected, NoSuchNode, NotUpgraded, OutcomeUnknown, Retryable
from ostraka.v1.cluster_pb2 import ChangeResponse
from ostraka_server.rules.membership.directory import State
from tests.simulation.faults import Fault
from tests.simulation.plan import draw_injections
from tests.simulation.stack.checkers.deadlines import ends_the_run
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.injectors.splits import SplitInjectors
from tests.simulation.stack.simulator.cluster import SimulatedClient
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.violation import Violation

type Request = Callable[[SimulatedClient], Awaitable[ChangeResponse]]

MEAN_INTERVALS_S = 0.7, 2.0, 4.0
EXTRA_HOSTS = 2
"""Operators add nodes only until the cluster has this many more than its founders or three, whichever is greater."""
SECOND_OPERATOR = 0.15
"""The share of the changes that another operator requests too, and the share that coincide with a different change."""
IMPATIENT = 0.4
"""The share of the operators that act although a change is in progress."""
SLOW_SPLIT = 0.3
"""The share of the changes during which a shard is split while copies are slow, in plans that have splits."""
ATTEMPTS, RETRY_S, TIMEOUT_S = 8, 0.3, 2.0
CANCEL_AFTER_S = 10.0
"""After the faults, a removal is cancelled if it has waited this long for a lost node to take its votes."""


def with_changes[PlanT: StackPlan](plan: PlanT) -> PlanT:
    """Return the plan with membership changes. Its other faults keep their numbers."""
    if Fault.MEMBERSHIP in plan.faults:
        return plan
    last = max((each.number for each in plan.injections), default=0)
    interval_s = plan.random("membership").choice(MEAN_INTERVALS_S)
    drawn = draw_injections(plan.seed, {Fault.MEMBERSHIP}, interval_s, plan.duration_s)
    added = (replace(each, number=last + each.number) for each in drawn)
    return replace(plan, injections=tuple(sorted((*plan.injections, *added), key=lambda each: each.at_s)))


class Operators:
    """Each command runs in a new client process, which other injectors may kill like any client."""

    def __init__(self, scene: Scene, splits: SplitInjectors) -> None:
        self._splits = splits
        self._scene = scene
        self._cluster = scene.cluster
        self._truth = scene.cluster.watch.membership
        self._commands: list[asyncio.Task[None]] = []
        self._repair: asyncio.Task[None] | None = None
        self._calm_since: float | None = None
        self._moved = 0
        self._requesting = 0

    @property
    def is_done(self) -> bool:
        """Whether every command has ended, and no node is leaving or lost."""
        return (
            all(each.done() for each in self._commands)
            and not self._in_state(State.LEAVING)
            and not self._scene.lost_nodes
        )

    @property
    def may_change(self) -> bool:
        """Whether a change may begin. None does while a loss of data is unnoticed: a new node could not detect it."""
        return not self._scene.suspects and not self._cluster.watch.maybe_lossy

    @property
    def has_sent_all(self) -> bool:
        """Whether every command has stopped repeating its request."""
        return not self._requesting

    def strike(self, random: Random) -> None:
        """Begin a change of the nodes."""
        if not self.may_change:
            return
        is_busy = bool(self._in_state(State.LEAVING))
        if is_busy and random.random() > IMPATIENT:
            return
        weights = {
            self._add: 3,
            self._replace_running: 3,
            self._replace_dead: 2,
            self._replace_wiped: 2,
            self._remove: 4 if len(self._cluster.admitted) > self._truth.directory.replication_factor else 0.3,
            self._cancel: 8 if is_busy else 0.2,
            self._move: 1,
            self._revive: 1 if self._cluster.retired else 0,
        }
        for change in random.choices(list(weights), list(weights.values()), k=1 + (random.random() < SECOND_OPERATOR)):
            change(random)

    def calm(self) -> None:
        """Stop repeating rejected requests."""
        self._calm_since = self._cluster.now

    def replace_lost(self, random: Random) -> None:
        """Take the next step towards a cluster without a lost node. Call this repeatedly after the faults."""
        lost = [host for host in self._scene.lost_nodes if self._truth.state(host.id) is State.ACTIVE]
        if not lost or (self._repair is not None and not self._repair.done()):
            return
        assert self._calm_since is not None
        is_stuck = any(not node.successor for node in self._truth.directory.in_state(State.LEAVING))
        if is_stuck and self._cluster.now > self._calm_since + CANCEL_AFTER_S:
            self._cancel(random)
        else:
            self._replace("lost", lost[0], random, is_informed=True)
        self._repair = self._commands[-1]

    def restart_informed(self, host: Host) -> None:
        """Restart a host with the current addresses of the other nodes, because those that it knows may be gone."""
        self._restart_at(host, host.config.listen_replica.host)

    # Changes

    def _add(self, random: Random) -> None:
        if len(self._cluster.admitted) < max(3, self._scene.plan.members) + EXTRA_HOSTS:
            new = self._pending(random)
            self.run("add", lambda client: client.add_node(new.name, wait=False), random, joining=new)

    def _replace_running(self, random: Random) -> None:
        if not self._is_crowded:
            self._replace("running", self._target(random), random)

    def _replace_dead(self, random: Random) -> None:
        if (old := self._destroy(random)) is not None:
            self._replace("dead", old, random)

    def _replace_wiped(self, random: Random) -> None:
        if (old := self._destroy(random)) is not None:
            if old in self._cluster.nodes:
                self._cluster.wipe(old, through=self._some(random))
            self._replace("wiped", old, random)

    def _replace(self, kind: str, old: Host, random: Random, *, is_informed: bool = False) -> None:
        new = self._pending(random, old)
        if is_informed and not any(new.name in host.up.node.roster.applicants for host in self._cluster.alive):
            self.restart_informed(new)
        name = None if new.name == old.name else new.name
        self.run(f"replace {kind}", lambda client: client.replace_node(old.name, name, wait=False), random, new)

    def _remove(self, random: Random) -> None:
        names = sorted({self._target(random).name for _ in range(random.choice((1, 1, 1, 2)))})
        if len(self._cluster.admitted) >= 2 * self._truth.directory.replication_factor and random.random() < 0.5:
            names = sorted(host.name for host in self._cluster.voters(self._scene.shard(random)))
        self.run("remove", lambda client: client.remove_nodes(names, wait=False), random)

    def _cancel(self, random: Random) -> None:
        names = [host.name for host in self._in_state(State.LEAVING) or [self._target(random)]]
        self.run("cancel", lambda client: client.remove_nodes(names, cancel=True, wait=False), random)

    def _move(self, random: Random) -> None:
        host = self._target(random)
        if self._truth.directory.version and self._scene.may_end(host):
            self._scene.fired(Fault.MEMBERSHIP)
            self._cluster.trace.count("address changed")
            self._restart_at(host, self._new_hostname())

    def _revive(self, random: Random) -> None:
        """Start the data directory of a removed node again."""
        removed = [host for host in self._cluster.retired if self._truth.state(host.id) is State.REMOVED]
        if removed:
            self._cluster.trace.count("removed node started again")
            host = random.choice(removed)
            self._scene.lost.pop(host.label, None)
            self._restart_at(host, self._new_hostname())

    def _split_slowly(self, random: Random) -> None:
        """Split a shard while some nodes copy stores slowly, so that a seal can come before the child's stores."""
        if self._calm_since is None:
            hosts = self._cluster.nodes
            for disk in [host.disk for host in random.sample(hosts, random.randint(1, len(hosts)))]:
                self._scene.fired(Fault.SLOW_SYNC)
                disk.slowness["snapshot"] = 2000.0
                self._scene.timeline.after(0.1, partial(disk.slowness.update, snapshot=1.0))
            self._splits.strike(random)

    # Hosts

    @property
    def _is_crowded(self) -> bool:
        return len(self._cluster.admitted) > max(3, self._scene.plan.members) + EXTRA_HOSTS

    def _in_state(self, state: State) -> list[Host]:
        return [host for host in (*self._cluster.nodes, *self._cluster.retired) if self._truth.state(host.id) is state]

    def _target(self, random: Random) -> Host:
        host = self._scene.target(random)
        return host if host in self._cluster.admitted else random.choice(self._cluster.admitted)

    def _some(self, random: Random) -> list[Host]:
        hosts = self._scene.usable
        return random.sample(hosts, random.randint(1, len(hosts)))

    def _destroy(self, random: Random) -> Host | None:
        """Return the host that is lost, or else destroy one if the fault budget allows it."""
        if self._scene.lost_nodes:
            return self._scene.lost_nodes[0]
        host = self._target(random)
        if not self._scene.may_damage(host):
            return None
        self._scene.damaged = host
        self._scene.lost[host.label] = None
        self._scene.down(host, random)
        return host

    def _pending(self, random: Random, old: Host | None = None) -> Host:
        """Return the pending host that has the name of `old`, or one with an unused name. Start one if necessary."""
        pending = [host for host in self._cluster.pending if host.label not in self._scene.lost]
        taken = {host.name for host in (*self._cluster.admitted, *self._scene.lost_nodes)}
        namesakes = [host for host in pending if old is not None and host.name == old.name]
        unused = [host for host in pending if host.name not in taken]
        if not namesakes and (not unused or (len(unused) < 2 and self._calm_since is None and random.random() < 0.5)):
            return self._cluster.join(through=self._some(random))
        return random.choice(namesakes or unused)

    def _new_hostname(self) -> str:
        self._moved += 1
        return f"address{self._moved}"

    def _restart_at(self, host: Host, hostname: str) -> None:
        if host.life is not None:
            host.kill()
        self._cluster.move(host, hostname, through=self._scene.usable)
        self._scene.start(host)

    # Commands

    def run(
        self, kind: str, request: Request, random: Random, joining: Host | None = None, fault: Fault = Fault.MEMBERSHIP
    ) -> None:
        """Send a request from a new client process. It counts as `fault` if it changes something."""
        self._cluster.trace.note(f"- operator: {kind}{f' with {joining.label}' if joining else ''}")
        for _ in range(1 + (random.random() < SECOND_OPERATOR)):
            client = self._cluster.client(*(host.address for host in self._some(random)), timeout=TIMEOUT_S)
            command = self._command(client, kind, request, joining, fault, Random(random.random()))
            self._commands.append(client.process.start(command))

    async def _command(
        self, client: SimulatedClient, kind: str, request: Request, joining: Host | None, fault: Fault, random: Random
    ) -> None:
        """Repeat a request until it is accepted, and check that its response and the end of the wait are truthful."""
        with ends_the_run():
            self._requesting += 1
            try:
                change = await self._request(client, request, joining)
            finally:
                self._requesting -= 1
            if change is not None:
                self._check_recorded(change)
                if change.changed:
                    self._scene.fired(fault)
                    self._cluster.trace.count(f"change: {kind}")
                    if Fault.SPLIT in self._scene.plan.faults and random.random() < SLOW_SPLIT:
                        self._scene.timeline.after(random.uniform(0.0, 0.3), partial(self._split_slowly, random))
                if random.random() < 0.5:
                    await self._wait(client, change)
        client.process.kill()
        self._cluster.wires.break_connections(client.process)

    async def _request(self, client: SimulatedClient, request: Request, joining: Host | None) -> ChangeResponse | None:
        for _ in range(ATTEMPTS):
            await client.process.clock.sleep(RETRY_S)
            try:
                return await request(client)
            except (ChangeRejected, NoSuchNode, NotUpgraded, OutcomeUnknown, Retryable) as error:
                self._cluster.trace.count(f"change failed: {type(error).__name__}")
                self._cluster.trace.note(f"- operator: {error}")
                if isinstance(error, NotUpgraded) and Fault.OLDER_RELEASE not in self._scene.plan.faults:
                    # A fault has interrupted the new cluster while it was raising its feature level.
                    with suppress(NotUpgraded, OutcomeUnknown, Retryable):
                        await client.finish_upgrade(without=[host.name for host in self._scene.lost_nodes])
            if joining is not None and self._truth.state(joining.id) is not None and self._calm_since is not None:
                break
        return None

    def _check_recorded(self, change: ChangeResponse) -> None:
        if change.version > self._truth.directory.version or None in map(self._truth.state, change.joining):
            raise Violation("M1", f"the response {change} is not reflected in {self._truth.directory}")

    async def _wait(self, client: SimulatedClient, change: ChangeResponse) -> None:
        try:
            await client.wait_for_change(change)
        except ChangeIncomplete:
            self._cluster.trace.count("wait for a change failed")
            return
        self._cluster.trace.count("wait for a change succeeded")
        if any(self._truth.state(node) is not State.REMOVED for node in change.leaving):
            raise Violation("M1", f"the change {change} is reported as complete in {self._truth.directory}")
