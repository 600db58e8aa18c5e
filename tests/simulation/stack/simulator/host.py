"""A host of the simulated cluster, which has a disk and a clock and runs one node process at a time.

The node is an unmodified `ostraka_server.node.node.Node`. The simulator supplies its sockets, files, clock and random
source.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, cast

from ostraka_server.api.etcd.grpc_port import CONVENTIONS, etcd_handlers
from ostraka_server.api.grpc.interceptor import Interceptor, RpcStats
from ostraka_server.base.config import Config
from ostraka_server.node.etcd_ports import etcd_api
from ostraka_server.node.node import Node
from ostraka_server.node.surroundings import Surroundings
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.calls.unsent import UnsentResponses
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from ostraka_server.routing.peers.admission.identities import identity_of, log_key
from ostraka_server.routing.peers.admission.standing import NodeRemoved
from ostraka_server.routing.peers.unary import HEALTH_CHECK
from ostraka_server.rules.membership.directory import NodeId, NodeRecord
from ostraka_server.services.hosting.replicas import Replicas
from ostraka_server.services.status.serving import Serving
from ostraka_server.wire.replica_pb2 import Frame
from tests.rigs.metered_stream import serve_metered
from tests.simulation.clock import Clock, WallClock
from tests.simulation.coverage import DEATH
from tests.simulation.faults import Fault
from tests.simulation.recorder import State
from tests.simulation.stack.checkers import repairs
from tests.simulation.stack.checkers.deadlines import ends_the_run, hold_to_deadlines
from tests.simulation.stack.checkers.observer import Watch
from tests.simulation.stack.simulator import older_release
from tests.simulation.stack.simulator.crash_trigger import CrashTrigger
from tests.simulation.stack.simulator.disk import PLENTY, Disk
from tests.simulation.stack.simulator.loop import Loop
from tests.simulation.stack.simulator.network import Wires
from tests.simulation.stack.simulator.process import Process
from tests.simulation.stack.simulator.sockets import ProcessSockets, SimulatedListener
from tests.simulation.stack.simulator.storage import Interrupted, ProcessStorage
from tests.simulation.stack.simulator.streams import Aborted, ClientWire, ExchangeContext, UnaryContext
from tests.simulation.timeline import Timeline
from tests.simulation.trace import Trace
from tests.simulation.violation import Violation

INIT_PAUSE_S = 0.005
INIT_TIMEOUT_S = 1.0


class Host:
    """A machine with one data directory, and therefore one node ID. It has a `life` while a process runs on it."""

    def __init__(
        self, number: int, config: Config, wires: Wires, timeline: Timeline, trace: Trace, seed: int, watch: Watch
    ) -> None:
        self.number = number
        self.name = config.node
        self.label = config.node if config.node == f"n{number}" else f"{config.node}#{number}"
        """Identifies the host to the checkers and in the trace. Unlike the node's name, it is unique."""
        self.record = NodeRecord(0, 0, config.node)
        """The node's identity. The first process generates its IDs."""
        self.config = config
        self.disk = Disk()
        early_s = Random(f"{seed} early timers {number}").choice((0.0, 0.001))
        self.clock = Clock(timeline, early_s=early_s)
        self.wall = WallClock(self.clock)
        self.life: Life | None = None
        self.process: Process | None = None
        self.listener: SimulatedListener | None = None
        self.ended_by: BaseException | None = None
        """The error that ended the last process, or None if it was stopped or killed."""
        self.on_end: Callable[[], object] = lambda: None
        """Called whenever a process has ended, for any reason."""
        self.on_serve: Callable[[], object] = lambda: None
        """Called when a process has opened its data directory."""
        self.crash_trigger = CrashTrigger()
        self.on_crash_point: Callable[[], object] = lambda: None
        """Called when a process is about to crash at a crash point."""
        self.busy_s = 0.0
        """The mean CPU time that an event costs the host's processes."""
        self.older_release = False
        """Whether the next process imitates the previous release."""
        self.runs_init = False
        """Whether an operator repeats `ostraka init` at this host. That ends once it belongs to a cluster."""
        self.watch = watch
        self._wires = wires
        self._timeline = timeline
        self._trace = trace
        self._random = Random(f"{seed} host {number}")

    @property
    def id(self) -> NodeId:
        return self.record.id

    @property
    def address(self) -> str:
        """The address for clients."""
        return str(self.config.listen_client)

    @property
    def up(self) -> Life:
        """The running process's `Life`, which must exist."""
        assert self.life is not None, f"{self.name} is down"
        return self.life

    @property
    def serves(self) -> bool:
        """Whether a process is up, with its groups open."""
        return self.life is not None and self.life.node.serving is not None

    @property
    def whole(self) -> bool:
        """Whether the host serves, has every group in which it votes, and lacks no data that was durable on it."""
        if not self.serves:
            return False
        return all(self._is_whole(number) for number in {*self._voted_in, *self.up.replicas.groups})

    @property
    def repaired(self) -> bool:
        """Whether the host is `whole`, and has also lost no undecided entry."""
        return self.whole and not any(map(self.up.replicas.log.unreadable, self.up.replicas.groups))

    @property
    def can_vote(self) -> bool:
        """Whether it is `repaired`, apart from the shards in which it is a learner."""
        return self.serves and all(
            self._is_whole(number) and not self.up.replicas.log.unreadable(number) for number in self._voted_in
        )

    @property
    def stores(self) -> set[int]:
        """The groups that have a store on the disk."""
        return {number for number, image in self.disk.images.items() if image}

    def leads_group(self, number: int) -> bool:
        """Return whether the running process serves as the leader of a group."""
        group = self.up.replicas.groups.get(number) if self.serves else None
        return group is not None and group.replica.serving

    @property
    def _voted_in(self) -> set[int]:
        return {SYSTEM_GROUP, *self.watch.membership.groups_of(self.id)}

    def _is_whole(self, number: int) -> bool:
        log, group = self.up.replicas.log, self.up.replicas.groups.get(number)
        if group is None or not group.has_state or self.up.replicas.hosted[number].store.is_scrubbing:
            return False
        return log.last_missing_slot(number, group.replica.decided_through) == log.base(number)

    def has_seen(self, other: Host) -> int:
        """Return the highest sequence number of the other host's log that the running process knows of."""
        handshake = self.up.node.handshake
        other_log = log_key(identity_of(other.record), handshake.announcement.members)
        return handshake.seen_logs.highest.get(other_log, 0)

    def lose_store(self, group: int) -> None:
        """Delete the contents of a group's store. The host must be down."""
        self.watch.store_struck(self.label, group)
        self.disk.lose_store(group)

    def fill_disk(self) -> None:
        """Report slightly less free space than the node's reserve, so that its next check rejects new data."""
        self.leave_disk_space(spare_bytes=-1)

    def leave_disk_space(self, *, spare_bytes: int) -> None:
        """Report this much free space above the node's current reserve. Unlike `Disk.fill`, it makes no write fail."""
        self.disk.free_bytes = self.up.replicas.reserve.needed_bytes + spare_bytes

    def free_disk(self) -> None:
        """Report as much free space as a new host has."""
        self.disk.free_bytes = PLENTY

    def corrupt_digest(self, digest: bytes = b"!" * 16) -> None:
        """Give the first shard's replica the digest that it would have after executing an entry differently."""
        self.up.group.machine._digest = digest

    def seem_too_slow_to_lead(self) -> None:
        """Make every check of the node's leader balancer count as late, without slowing the node down."""
        self.up.serving.control.balancer._election_timeout_s = -1.0

    def slow_down(self, busy_s: float) -> None:
        """Set the mean CPU time that an event costs the host's processes."""
        self.busy_s = busy_s
        if self.process is not None:
            self.process.busy_s = busy_s

    def start(self) -> None:
        """Start a process on the disk. Its groups are available once the host `serves`, unless it fails first."""
        assert self.life is None
        self._trace.note(f"{self.label} starts")
        self._trace.state(self.number, State.DOWN, False)
        self._wires.host_died(self.number)

        random = Random(self._random.random())
        process = self.process = Process(self.label, self._timeline, self._trace, self.clock, random)
        process.busy_s = self.busy_s
        try:
            self.life = Life(self, process, self._wires, self._surroundings(process, random))
        except NodeRemoved as error:
            self.died(error)
            return

        # A process on a wiped disk generates new IDs, but the checkers know the host by its original ones.
        if self.label not in self.watch.distrusted:
            self.record = self.life.node.roster.own

    def kill(self, *, power_loss: bool = False) -> None:
        """Kill the process immediately. With `power_loss`, unsynced data may be lost."""
        cause = " by a power loss" if power_loss else ""
        self._trace.note(f"{self.label} is killed{cause}")
        assert self.life is not None
        self.ended_by = None
        if power_loss:
            self.disk.lose_power(self._random)
        self._end()

    def boundary(self, point: str) -> bool:
        """Pass a crash point between two disk or network steps, and return whether the process crashed."""
        if not self._dies(point):
            return False
        self.kill(power_loss=self.crash_trigger.loses_power)
        return True

    def step(self, point: str) -> None:
        """Pass a crash point within a step, and raise `Interrupted` if the process crashes."""
        if self._dies(point):
            raise Interrupted(power_loss=self.crash_trigger.loses_power)

    def _dies(self, point: str) -> bool:
        if not self.crash_trigger.reaches(point):
            return False
        self.on_crash_point()
        self._trace.count(Fault.CRASH_AT_BOUNDARY)
        self._trace.count(f"{DEATH}{point}")
        return True

    def leads(self, holds: bool) -> None:
        """Record in the trace whether the host now leads the first shard."""
        self._trace.state(self.number, State.LEADS, holds)

    def store_removed(self, group: int) -> None:
        """The running process has durably removed a store."""
        with ends_the_run():
            self.watch.store_removed(self.label, self.up.replicas, group)

    def interrupted(self, end: Interrupted) -> None:
        """Handle a crash in the middle of a disk operation."""
        if end.torn:
            self._trace.count(Fault.TORN_WRITE)
        self.kill(power_loss=end.power_loss)

    async def stop(self) -> None:
        """Stop as SIGTERM does."""
        life = self.up
        life.node.stop()
        await asyncio.wait((life.running,))

    def died(self, error: BaseException | None) -> None:
        """Handle the exit of the process. `error` is None after a requested stop."""
        if isinstance(error, Interrupted):  # The process has crashed while it opened the log.
            self.interrupted(error)
            return

        self._trace.note(f"{self.label} ends: {error!r}" if error else f"{self.label} ends")
        self.ended_by = error
        if isinstance(error, NodeRemoved):
            with ends_the_run():
                self.watch.membership.stopped_as_removed(self.label, self.id)

        # A checker that fails within the node's tasks must end the whole run, and not only this process.
        violation = _violation(error)
        if violation is not None:
            loop = asyncio.get_running_loop()
            assert isinstance(loop, Loop)
            loop.fail(violation)
        self._end()

    def _end(self) -> None:
        self._trace.state(self.number, State.DOWN, True)
        life, process = self.life, self.process
        self.life = self.process = None

        assert process is not None
        process.kill()
        self.watch.ends(self.label)
        self.listener = None
        self._wires.break_connections(process)
        if life is not None:
            life.free_memory()
        self.on_end()

    def _surroundings(self, process: Process, random: Random) -> Surroundings:
        return Surroundings(
            clock=process.clock,
            wall=self.wall,
            random=random,
            storage=ProcessStorage(
                self.disk,
                process,
                self._timeline,
                self._trace,
                random,
                self,
                lambda: self.watch.synced(self.label),
            ),
            sockets=ProcessSockets(self, process, self._wires),
            clients=ClientWire(self.number, process, self._wires),
        )

    # Incoming messages and RPCs, which are handled in the process

    def overtake(self, source: Host, frame: Frame) -> None:
        if self.serves:
            if self.up.node.handshake.is_peer(source.record):
                self.up.replicas.receive(source.record, frame.messages)
            for request in frame.requests:
                if request.internal:
                    self.up.gateway.serve(request, lambda reply: None)

    def start_exchange(self, context: ExchangeContext) -> asyncio.Task[None]:
        method = "/ostraka.v1.Exchange/Exchange"
        handler = self.up.handler(method).run
        return asyncio.create_task(serve_metered(self.up.unsent, method, handler, None, cast(Any, context)))

    def start_unary(self, method: str, request: bytes, context: UnaryContext) -> asyncio.Task[None]:
        return asyncio.create_task(self.up.unary(method, request, context))


def _violation(error: BaseException | None) -> Violation | None:
    """Return the `Violation` that is or is contained in `error`, if any."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            violation = _violation(member)
            if violation is not None:
                return violation
    return error if isinstance(error, Violation) else None


class Life:
    """One process of a node, from its start to its exit."""

    def __init__(self, host: Host, process: Process, wires: Wires, surroundings: Surroundings) -> None:
        self._host = host
        self._process = process
        self.node = process.call(Node, host.config, surroundings)
        self.node.access.exposure = ""  # The simulated network has no TLS, and nobody can overhear it.

        # The node has no gRPC server, so the simulator takes the handlers from the interceptors.
        rpcs_max = host.config.limits.requests_allowed
        self.unsent = UnsentResponses(host.config.limits.unsent_bytes_max, process.clock)
        self._interceptor = Interceptor(rpcs_max, process.clock, RpcStats(), guard=self.node.guard, unsent=self.unsent)
        self._interceptor.register(self.node.services.handlers())
        self._etcd_interceptor = Interceptor(
            rpcs_max, process.clock, RpcStats(), guard=self.node.guard, conventions=CONVENTIONS
        )
        if host.config.listen_etcd is not None:
            self._etcd_interceptor.register(etcd_handlers(process.call(etcd_api, self.node)))

        self.older_release = host.older_release
        if self.older_release:
            older_release.imitate(self.node)
        repairs.forbid(self.node, host.watch, host._trace)
        hold_to_deadlines(process, self.node.gateway)

        self.running = process.start(self.node.run(self))
        self.running.add_done_callback(self._ended)
        if host.runs_init:
            process.start(self._init())

    async def _init(self) -> None:
        """Do what `ostraka init` does, without the client and its traffic."""
        clock = self._process.clock
        formed = self.node.handshake.formed
        while not formed.is_set():
            await clock.sleep(INIT_PAUSE_S)
            with suppress(RequestFailed):
                await self.node.founding.init(INIT_TIMEOUT_S)
        self._host.runs_init = False

    @property
    def serving(self) -> Serving:
        assert self.node.serving is not None, f"{self._host.name} does not serve yet"
        return self.node.serving

    @property
    def replicas(self) -> Replicas:
        """The node's replicas, which exist once it serves."""
        return self.serving.replicas

    @property
    def group(self) -> Group:
        """The replica of the first shard."""
        return self.replicas.groups[FIRST_GROUP]

    @property
    def gateway(self) -> Gateway:
        return self.node.gateway

    def handler(self, method: str) -> Any:
        """Return the handler that the node's gRPC server would call for the RPC with this path."""
        handler = self._interceptor.find(method) or self._etcd_interceptor.find(method)
        assert handler is not None, f"the node does not serve {method}"
        return handler

    async def unary(self, method: str, request: bytes, context: UnaryContext) -> None:
        """Execute a unary RPC of `ostraka.v1`."""
        if method == HEALTH_CHECK:  # Other nodes probe the client port with it, and ignore the response.
            return context.finish(b"")
        handler = self.handler(method)
        try:
            response = await handler.run(handler.parse(request), context)
        except Aborted:
            return
        context.finish(handler.serialize(response))

    def free_memory(self) -> None:
        """Free the memory of the dead process."""
        if self.node.serving is not None:
            for hosted in self.replicas.hosted.values():
                hosted.store.close()

    def _ended(self, task: asyncio.Task[None]) -> None:
        if self._process.alive:
            self._host.died(None if task.cancelled() else task.exception())

    # See ostraka_server.node.node.Ports

    async def open(self) -> None:
        await self.node.peers.listen(self._host.config.listen_replica)

    def serve(self, serving: Serving) -> None:
        replicas = serving.replicas
        self._host.watch.membership.opened(self._host.label, self.node.roster)
        self._host.watch.begins(self._host.label, replicas)
        if self.older_release:
            older_release.forbid_higher_levels(self._host.name, replicas.groups)
        replicas.driver.for_each_group(self._report_leadership)
        self._host.on_serve()

    def _report_leadership(self, group: Group) -> None:
        if group.id == FIRST_GROUP:
            group.listeners.append(lambda: self._host.leads(group.replica.serving))

    def retire(self) -> None:
        """Do nothing, because the health service is not simulated."""

    async def linger(self) -> None:
        """Do nothing, because etcd's methods are called without a port."""

    async def close(self) -> None:
        """Do nothing, because the host already knows when the process has ended."""
