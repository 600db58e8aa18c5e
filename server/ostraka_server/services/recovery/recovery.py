"""Constructs a node's part of a recovery, and executes the plan that its node directory holds."""

import asyncio
import logging
from collections.abc import Callable

from ostraka._transport import Transport
from ostraka._util.clock import Clock, WallClock
from ostraka.v1 import recovery_pb2 as pb
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.disk.log import MAX_GROUPS
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.routing.peers.admission.known_peers import KnownPeers
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.cluster.directory_store import DirectoryStore
from ostraka_server.services.hosting.replicas import Replicas
from ostraka_server.services.recovery.plan import finished_directory, recorded_plan
from ostraka_server.services.recovery.planner import Planner
from ostraka_server.services.recovery.rebuild import RETRY_S, Rebuild
from ostraka_server.services.recovery.remote import Nodes
from ostraka_server.services.recovery.survivor import Survivor

RESPONSE_BYTES_MAX = 4 << 20
"""The part of a log's page that one response carries. A single entry can exceed the size limit of a response."""

SLOT_MAX = 1 << 62
"""The highest slot that a request may name, so that the end of its page fits into 64 bits."""

WRITE_TIMEOUT_S = 1.0

log = logging.getLogger("ostraka.node")


class Recovery:
    """Executes the RPCs of the Recovery service. `run` does nothing until a plan is confirmed on any node."""

    def __init__(
        self,
        replicas: Replicas,
        store: DirectoryStore,
        *,
        roster: Roster,
        known_peers: KnownPeers,
        hears: Callable[[str], bool],
        clients: Transport,
        clock: Clock,
        wall: WallClock,
    ) -> None:
        """Create the components. `clients` connects to the client ports of the other nodes."""
        self._replicas = replicas
        self._store = store
        self._roster = roster
        self._clock = clock
        self._wall = wall
        self.survivor = Survivor(replicas, roster, known_peers, hears, clock)
        self._nodes = Nodes(self.survivor, roster, clients)
        self._planner = Planner(self._nodes, roster, clock)
        self._directory_changed = asyncio.Event()
        roster.listeners.append(self._on_directory)
        self._on_directory()

    async def recover(self, request: pb.RecoverRequest, timeout_s: float) -> pb.RecoverResponse:
        """Return the plan for the request with its progress, and start it if the request confirms it."""
        plan = await self._planner.plan(request, timeout_s)
        if plan.id != recorded_plan(self._roster.directory).id:
            return pb.RecoverResponse(state=pb.RecoverResponse.PLANNED, plan=plan)
        if plan.finished:
            return pb.RecoverResponse(state=pb.RecoverResponse.FINISHED, plan=plan)
        return pb.RecoverResponse(state=pb.RecoverResponse.RUNNING, plan=plan, pending_shards=self._pending(plan))

    async def read_log(self, request: pb.ReadLogRequest) -> pb.ReadLogResponse:
        """Return a part of a page of a frozen group's log."""
        if request.group >= MAX_GROUPS or not 0 < request.first_slot <= SLOT_MAX:
            raise RequestFailed(
                errors.invalid(f"group must be below {MAX_GROUPS}, and first_slot between 1 and {SLOT_MAX}")
            )
        if not request.plan or request.plan != self.survivor.frozen_for:
            why = f"node {self._roster.own.name} is not executing this plan: try again once it has recorded it"
            raise RequestFailed(Condition.CHANGE_REJECTED.reply(why))

        page = await self.survivor.read_log(request.group, request.first_slot)
        data = page.SerializeToString()
        return pb.ReadLogResponse(data=data[request.offset : request.offset + RESPONSE_BYTES_MAX], size=len(data))

    async def run(self) -> None:
        """Execute each plan until it is finished or a later one replaces it. This runs until it is cancelled."""
        while True:
            recorded = self._roster.directory.recovery
            plan = recorded_plan(self._roster.directory)
            async with asyncio.TaskGroup() as tasks:
                work = tasks.create_task(self._execute(plan)) if self._takes_part(plan) else None
                while self._roster.directory.recovery == recorded:
                    self._directory_changed.clear()
                    await self._directory_changed.wait()
                if work is not None:
                    work.cancel()
            self.survivor.frozen_for = ""

    def _on_directory(self) -> None:
        directory = self._roster.directory
        self._replicas.local.table.note_recoveries(directory.recoveries, directory.retired_shards)
        self._directory_changed.set()

    def _takes_part(self, plan: pb.RecoveryPlan) -> bool:
        """Return whether a plan is unfinished and names this node, and not another one with the same name."""
        own = self._roster.own
        listed = self._roster.directory.named(own.name)
        still_has_name = listed is not None and listed.id == own.id
        return not plan.finished and own.name in plan.survivors and still_has_name

    async def _execute(self, plan: pb.RecoveryPlan) -> None:
        log.warning("recovering from the loss of a quorum", extra=fields(plan=plan.id, lost=", ".join(plan.lost)))
        await self.survivor.freeze(plan)
        async with asyncio.TaskGroup() as tasks:
            for planned in plan.groups:
                # A shard that is created again from its parent is part of the parent's rebuild.
                if planned.node == self._roster.own.name and planned.source != pb.GroupRecovery.PARENT:
                    rebuild = Rebuild(plan, planned, self._replicas, self._nodes, self._roster, self._clock, self._wall)
                    tasks.create_task(rebuild.run())

        # The leader of the system group marks the plan as finished. `run` cancels this task when the plan changes.
        while True:
            if self._replicas.groups[SYSTEM_GROUP].replica.serving and not self._pending(plan):
                finished = finished_directory(self._roster.directory)
                await self._store.try_write(finished, self._clock.now() + WRITE_TIMEOUT_S)
            await self._clock.sleep(RETRY_S)

    def _pending(self, plan: pb.RecoveryPlan) -> list[int]:
        """Return the groups of a plan that are not known to have a leader in an epoch after the recovery."""
        pending = []
        for planned in plan.groups:
            known = self._replicas.local.table.descriptor(planned.shard)
            if known is None or not known.leader or known.epoch <= plan.epoch:
                pending.append(planned.shard)
        return pending
