"""The turn: take in, persist, sync, send, apply. One loop for all groups of a node, so that one sync covers them all.

A turn takes in everything that has arrived; what arrives while it syncs is for the next one. So batches grow by
themselves when the disk or the processor is the slower side, and nothing waits when the node is idle.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from typing import TypeVar

from ostraka.clock import Clock, next_turn
from ostraka_server.driver import codec
from ostraka_server.driver.deferral import Deferral
from ostraka_server.driver.errands import ErrandMessage
from ostraka_server.driver.interfaces import Hosted, Log
from ostraka_server.driver.outbox import Outbox, Transport
from ostraka_server.driver.schedule import Schedule
from ostraka_server.driver.wakeup import Bell
from ostraka_server.metrics.histogram import quadrupling, seconds
from ostraka_server.paxos import Ready, ServeDecided
from ostraka_server.paxos.messages import Accepted, Decided, Heartbeat, HeartbeatAck, Send
from ostraka_server.runner import Runner
from ostraka_server.shard.group import Group
from ostraka_server.shard.pace import Pace
from ostraka_server.shard.reads.quorum_reads import QuorumReadMessage
from ostraka_server.shard.reads.read_index import ReadPointMessage
from ostraka_server.shard.snapshots.messages import SnapshotMessage
from ostraka_server.values import Entry, ReplicaId

DECIDED_BYTES_MAX = 1 << 20
"""Payload bytes in one answer to a fetch; one entry is always sent."""

EXPIRY_STEP_S = 0.05
"""Deadlines of waiting calls are looked at this often: an answer comes at most so much late."""

SYNC_PATIENCE_S = 3.0
"""A node whose log needs longer for a sync or a truncation falls silent: others had better elect a leader whose disk
works."""

BEATS_FROM = 2
"""With more groups, which takes a feature level that knows it, the heartbeats of all are one message, and those of
groups at rest take no turn."""

T = TypeVar("T")


class Driver:
    """Turns a node's groups. `run` ends by an exception only: what it cannot do, the node must not survive."""

    def __init__(self, *, log: Log, log_runner: Runner, transport: Transport, clock: Clock) -> None:
        self._log = log
        self._log_runner = log_runner
        self._clock = clock
        self._hosted: dict[int, Hosted] = {}
        self._groups: dict[int, Group] = {}
        """Theirs: what each turn goes through."""
        self._truncations: dict[int, int] = {}
        self._truncated = asyncio.Event()
        """Once these are done."""
        self._followers: list[Callable[[Group], object]] = []
        self._schedule = Schedule(self._groups)
        self._pace = Pace(clock.now)
        self._outbox = Outbox(transport)
        self._post_to = Deferral(self._outbox, clock).put
        self._has_work = False
        self._is_syncing = False
        self._bell = Bell(clock, self._rouse)
        self._expire_at = 0.0
        self.on_errand: Callable[[Group, ReplicaId, ErrandMessage], None] = lambda *_: None
        self.on_quorum_read: Callable[[Group, ReplicaId, QuorumReadMessage], None] = lambda *_: None
        """Both are told of what other nodes ask, and of their answers."""
        self.turn_seconds = seconds()
        self.refused_messages = 0
        self.sync_seconds = seconds()
        self.sync_entries = quadrupling(1, 4096)
        self.sync_bytes = quadrupling(64, 16 << 20)

    @property
    def groups(self) -> Mapping[int, Group]:
        """The groups that it turns, by number."""
        return self._groups

    def add(self, hosted: Hosted) -> None:
        """Turn this group too."""
        group = hosted.group
        self._hosted[group.id] = hosted
        self._groups[group.id] = group
        group.applier.pace = self._pace
        self._outbox.gathers = len(self._groups) > BEATS_FROM
        self._schedule.note(group)
        self.wake(group.id)
        for tell in self._followers:
            tell(group)

    def follow(self, tell: Callable[[Group], object]) -> None:
        """Tell of each group: of those that there are now, and of those to come."""
        self._followers.append(tell)
        for group in self._groups.values():
            tell(group)

    def truncate(self, group: int, base: int) -> None:
        """The log need not hold a group's entries through `base` any more: the store has their effects, durably."""
        self._truncations[group] = max(base, self._truncations.get(group, 0))
        if group in self._groups:  # else it is about to begin there
            applier = self._groups[group].applier
            applier.base = max(base, applier.base)
        self._rouse()

    async def truncated(self, group: int, base: int) -> None:
        """`truncate`, and return once the log has let go of them, durably."""
        self.truncate(group, base)
        await self._truncated.wait()

    def tell(self, group: Group, to: ReplicaId, message: codec.BesideConsensus) -> None:
        """Send something that is not consensus', now. What several groups say in numbers shares frames."""
        self._post_to(group, to, message)
        if isinstance(message, ErrandMessage) or (self._outbox.gathers and isinstance(message, ReadPointMessage)):
            return self._outbox.send_soon()
        self._outbox.send()

    def wake(self, group: int | None = None) -> None:
        """There is something for the next turn of a group, by default of any."""
        self._schedule.awake.update(dict.fromkeys(self._groups if group is None else (group,)))
        self._rouse()

    def mind(self, group: int) -> None:
        """Calls wait in a group, whose deadlines may pass before its next turn."""
        if group in self._schedule.postponed:
            self.wake(group)
        if not (self._schedule.waiting or self._schedule.awake):  # the node's only calls, and they have just come
            self._expire_at = self._clock.now() + EXPIRY_STEP_S
        if group not in self._schedule.waiting:
            self._schedule.waiting[group] = None
            self._schedule.note_deadlines(self._groups[group])
            self._bell.ring()

    def _rouse(self) -> None:
        """There is something for the next turn."""
        self._has_work = True
        self._bell.ring()

    def receive(self, node: str, messages: Iterable[bytes]) -> None:
        """Replica messages that came from `node`. What is malformed or not from where it claims is dropped."""
        for data in messages:
            try:
                for number, sender, receiver, message in codec.decode_all(data):
                    self._take(node, number, sender, receiver, message, len(data))
            except codec.MalformedMessage:
                self.refused_messages += 1
        self._outbox.send()
        if self._schedule.awake:
            self._rouse()

    def _take(
        self, node: str, number: int, sender: ReplicaId, receiver: ReplicaId, message: codec.ReplicaMessage, size: int
    ) -> None:
        group = self._groups.get(number)
        if group is None or receiver != group.replica.id or group.members.get(sender) != node:
            self.refused_messages += 1
            return
        if isinstance(message, Accepted):
            return self._count(group, sender, message)
        if number not in self._schedule.awake and self._is_pulse(group, sender, message):
            return
        if isinstance(message, SnapshotMessage):
            self._hosted[number].take_snapshot_message(sender, message)
        elif isinstance(message, ReadPointMessage):
            if group.hear(sender, message):
                return
        elif isinstance(message, ErrandMessage):
            return self.on_errand(group, sender, message)
        elif isinstance(message, QuorumReadMessage):
            return self.on_quorum_read(group, sender, message)
        else:
            group.receive(sender, message, size)
        self._schedule.awake[number] = None

    def _count(self, group: Group, sender: ReplicaId, vote: Accepted) -> None:
        """Of the votes for an entry only one decides it: the others take no turn."""
        group.replica.step(sender, vote, self._clock.now())
        if group.replica.has_output():
            self.wake(group.id)

    def _is_pulse(self, group: Group, sender: ReplicaId, message: codec.ReplicaMessage) -> bool:
        """Whether the message only shows that the sender lives, and is done with: groups at rest take no turn for
        it."""
        if self._is_syncing:
            return False
        now = self._clock.now()
        if isinstance(message, Heartbeat) and (answer := group.replica.hear_pulse(sender, message, now)) is not None:
            self._post_to(group, sender, answer)
            self._schedule.note_deadlines(group)
            return True
        return isinstance(message, HeartbeatAck) and group.replica.hear_answer(sender, message, now)

    async def run(self) -> None:
        """Turn whenever there is something to do."""
        while True:
            while not self._has_work:
                await self._stirred(min(self._schedule.step_at, *self._schedule.deadlines.values()))
            self._has_work = False
            if not await self.turn() and self._has_work:
                await next_turn()  # or nothing else would run on the loop

    async def turn(self) -> bool:
        """One turn of every group that has something to do; whether it synced, while all else went on."""
        now = self._clock.now()
        self._expire(now)
        self._beat(now)
        groups = self._schedule.due(self._schedule.deadlines, now)
        self._schedule.awake.clear()
        turned = [(group, group.turn(now)) for group in groups]
        turned = [(group, ready) for group, ready in turned if ready or group.changed]
        for group, ready in turned:
            self._post(group, ready.at_once)
        self._outbox.send()
        must_sync = self._append(turned)
        if must_sync:
            syncing = self._begin(self._sync)
            for group in groups:
                self._schedule.note_waiting(group)  # whose deadlines may pass meanwhile
            await self._work_beside(syncing, turned)
        for group, ready in turned:
            self._post(group, ready.after_sync)
            self._serve(group, ready.serve)
        self._outbox.send()
        self._pace.go_on()
        self._finish(groups, turned)
        self._read_on()
        if self._truncations:
            await self._truncate()
        self.turn_seconds.observe(self._clock.now() - now)
        return must_sync

    def _finish(self, groups: Sequence[Group], turned: Sequence[tuple[Group, Ready]]) -> None:
        """Apply what is decided, or postpone that. A turn with nothing else to do applies some of what was."""
        schedule = self._schedule
        schedule.postpone(groups, turned, self._clock.now())
        for group, ready in turned:
            group.finish(ready, postpone=group.id in schedule.postponed)
        if not groups and (stepped := schedule.take_step(self._clock.now())) is not None:
            groups = (stepped,)
        for group in groups:
            if group.id not in schedule.postponed:
                self._refill(group)
                self._hosted[group.id].notice_applied()
            schedule.note(group)
        schedule.plan_step(self._clock.now())

    def _beat(self, now: float) -> None:
        """Heartbeats of the groups that have nothing else to do, all at the same moments: so one message has them
        all."""
        if not self._outbox.gathers:
            return
        for number, at in self._schedule.deadlines.items():
            if at <= now and number not in self._schedule.awake:
                group = self._groups[number]
                pulse_s = group.replica.config.pulse_s
                self._post(group, group.pulse(now, ((now + pulse_s / 4) // pulse_s + 1) * pulse_s))
                self._schedule.note_deadlines(group)

    def _read_on(self) -> bool:
        """One step of the reads that may need many; whether they need more, and another turn."""
        busy = self._schedule.waiting | self._schedule.awake
        unfinished = [number for number in busy if self._groups[number].read_on()]
        for number in unfinished:
            self.wake(number)
        return bool(unfinished)

    def _append(self, turned: Sequence[tuple[Group, Ready]]) -> bool:
        """Write to the log what is to be durable; whether it has to be synced before the rest may happen."""
        must_sync = False
        entries = payload_bytes = 0
        for group, ready in turned:
            if ready.promise is not None:
                self._log.promise(group.id, ready.promise)
            for entry in (*ready.entries, *ready.learned):
                self._log.accept(group.id, entry.slot, entry.ballot, entry.payload)
                entries += 1
                payload_bytes += len(entry.payload)
            if ready.decided:
                self._log.decided(group.id, ready.decided[-1].slot)
            must_sync = must_sync or ready.must_sync()
        if must_sync:
            self.sync_entries.observe(entries)
            self.sync_bytes.observe(payload_bytes)
        return must_sync

    async def _work_beside(self, syncing: asyncio.Future[float], turned: Sequence[tuple[Group, Ready]]) -> None:
        """Until the sync is done, apply and answer what earlier syncs made durable: disk and processor both work.

        A follower applies after its vote was sent (`finish`): for the vote a leader and its clients wait."""
        try:
            if led := [(group, ready) for group, ready in turned if (ready.decided or ready.confirmed) and group.leads]:
                await next_turn()  # only now has the disk the work
            for group, ready in led:
                group.advance(ready)
            await self._attend_until_done(syncing)
        finally:
            self.sync_seconds.observe(await syncing)

    def _begin(self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Have the log's thread do its work; the driver is stirred when that is done."""
        working = asyncio.ensure_future(self._log_runner.run(work))
        working.add_done_callback(lambda _: self._bell.ring())
        return working

    async def _attend_until_done(self, working: asyncio.Future[T]) -> None:
        """Hear and be heard while the disk is slow, so that no leader is deposed for it; what comes of it can wait."""
        silent_from = self._clock.now() + SYNC_PATIENCE_S
        self._is_syncing = True
        while not working.done():
            now = self._clock.now()
            if self._has_work:  # what comes of it is for the next turn, which is sure to follow then
                self._expire(now)
                if now < silent_from:
                    self._attend(now)
                if self._read_on():
                    await next_turn()
            ticking = now < silent_from
            await self._stirred(min(self._schedule.attend_deadlines.values()) if ticking else inf)
        self._is_syncing = False

    def _attend(self, now: float) -> None:
        for group in self._schedule.due(self._schedule.attend_deadlines, now):
            self._post(group, group.attend(now))
            if group.id in self._schedule.postponed and group.waiting:
                del self._schedule.postponed[group.id]  # going on may wake it again
                group.applier.go_on()
            self._schedule.attend_deadlines[group.id] = group.attend_deadline
            self._schedule.awake[group.id] = None  # what else has come of it is for the next turn
        self._outbox.send()

    def _expire(self, now: float) -> None:
        if now >= self._expire_at:
            self._expire_at = now + EXPIRY_STEP_S
            for number in self._schedule.waiting | self._schedule.awake:
                group = self._groups[number]
                group.expire(now)
                self._schedule.note_waiting(group)

    async def _truncate(self) -> None:
        truncations, self._truncations = self._truncations, {}
        done, self._truncated = self._truncated, asyncio.Event()
        for group, base in truncations.items():
            truncating = self._begin(partial(self._log.truncate, group, base))
            try:
                await self._attend_until_done(truncating)
            finally:
                await truncating
        done.set()

    def _refill(self, group: Group) -> None:
        """Read from the log what is decided and in memory nowhere: after a start, or where applying lagged behind. What
        was too much for the turn before goes on."""
        if (unread := group.applier.unread) is not None:
            entries = self._read(group, *unread)
            assert entries, f"group {group.id}: the log has lost slot {unread[0]}, which was decided"
            group.applier.refill(entries)
        elif group.applier.lags:
            group.applier.go_on()

    def _read(self, group: Group, first: int, through: int) -> tuple[Entry, ...]:
        logged = self._log.read(group.id, first, through, DECIDED_BYTES_MAX)
        return tuple(logged)

    def _sync(self) -> float:
        """In the log's thread: make durable what was appended. How many seconds that took."""
        began = self._clock.now()
        self._log.flush()
        return self._clock.now() - began

    def _post(self, group: Group, sends: Iterable[Send]) -> None:
        own = group.replica.id
        for send in sends:
            if send.to != own:
                self._post_to(group, send.to, send.message)
            elif isinstance(send.message, Accepted):
                self._count(group, own, send.message)
            else:
                group.receive(own, send.message)
                self.wake(group.id)

    def _serve(self, group: Group, orders: Iterable[ServeDecided]) -> None:
        for order in orders:
            if order.first <= group.applier.base:  # as of now: what the log still has there may not be what was decided
                self._hosted[group.id].offer_snapshot(order.to, order.ballot)
                continue
            entries = self._read(group, order.first, order.through)
            self._post_to(group, order.to, Decided(order.ballot, order.first, entries, order.through))

    async def _stirred(self, deadline: float) -> None:
        """Return once something happened, or the deadline has come, or it is time for a call to expire."""
        await self._bell.wait(min(deadline, self._expire_at) if self._schedule.waiting else deadline)
