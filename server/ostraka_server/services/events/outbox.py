"""Keeps a node's observations, in memory and in `events.json`, until its replica shows that the log has them."""

import asyncio
import logging
from collections.abc import Mapping
from functools import partial
from typing import Final

from google.protobuf import json_format

from ostraka._util.clock import Clock
from ostraka._util.waiting import within
from ostraka.v1.events_pb2 import ClusterEvent
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.disk.directory.storage import Storage
from ostraka_server.rules.membership.directory import NodeId
from ostraka_server.services.events.log import EVENTS_PER_KIND, is_acceptable
from ostraka_server.wire.events_pb2 import EventHead, Observation, SavedOutbox, SubjectState

BATCH_BYTES: Final = 32 << 10
"""The size after which no further observation is added to a report."""

SAVE_INTERVAL_S: Final = 0.1

log = logging.getLogger("ostraka.node")


class Outbox:
    """The observations of one node that the log may not have yet, oldest first."""

    def __init__(self, node: NodeId, version: str, storage: Storage, clock: Clock) -> None:
        """Load the observations of earlier processes. This blocks the calling thread."""
        self.previous = _decode(storage.events())
        """The file as the previous process has left it. Its version is empty if there was none."""
        self.pending = list(self.previous.pending)
        self.has_stopped = False
        """Whether this process has recorded its stop. The next process reports a crash if the file lacks this."""
        self._node = node
        self._version = version
        self._storage = storage
        self._clock = clock
        self._sequence = max((observation.sequence for observation in self.pending), default=0)
        self._unsaved = asyncio.Event()

    def add(self, event: ClusterEvent, states: Mapping[str, str], follows: int | None = None) -> None:
        """Queue an event that has a time, with the new states of its subjects, unless those are queued already.

        If too many events of its kind are waiting, the oldest one is dropped. An event with states is dropped itself
        instead, because its subjects are observed again for as long as they differ from the log.

        For an observation of the cluster, `follows` is the `cluster_observations` of the head on which it is based.
        """
        queued = {state.subject: state.value for observation in self.pending for state in observation.states}
        # Two views of items compare like sets, so this tests whether all the states are queued.
        if states and states.items() <= queued.items():
            return

        same_kind = [observation for observation in self.pending if observation.event.kind == event.kind]
        if len(same_kind) >= EVENTS_PER_KIND:
            if states:
                return
            self.pending.remove(same_kind[0])

        # A sequence number is at least the event's time, so the numbers keep increasing even if the file is lost.
        self._sequence = max(self._sequence + 1, event.time_ms)
        described = [SubjectState(subject=name, value=value, since_ms=event.time_ms) for name, value in states.items()]
        self.pending.append(Observation(sequence=self._sequence, event=event, states=described, follows=follows))
        self._unsaved.set()

    def acknowledge(self, head: EventHead) -> None:
        """Forget the observations that the log has processed, or would reject."""
        processed = head.sequences.get(self._node, 0)

        def may_be_accepted(observation: Observation) -> bool:
            if is_acceptable(head, self._node, observation):
                return True
            # After a power loss, the replica can have an earlier head than the one on which an observation is based.
            return observation.sequence > processed and observation.follows > head.cluster_observations

        self.pending = [observation for observation in self.pending if may_be_accepted(observation)]
        self._sequence = max(self._sequence, processed)

    def states(self, head: EventHead) -> dict[str, SubjectState]:
        """Return the states that the log will have once it has accepted the pending observations."""
        queued = (state for observation in self.pending for state in observation.states)
        latest = {state.subject: state for state in (*head.states, *queued)}
        return {subject: state for subject, state in latest.items() if state.value}

    def batch(self) -> list[Observation]:
        """Return the observations to send next."""
        size = 0
        for count, observation in enumerate(self.pending):
            if size > BATCH_BYTES:
                return self.pending[:count]
            size += observation.ByteSize()
        return list(self.pending)

    async def run(self) -> None:
        """Save the file after each addition, until cancelled. If the disk is full, the old file remains."""
        runner = self._storage.runner("events")
        try:
            while True:
                await self._unsaved.wait()
                self._unsaved.clear()
                await runner.run(partial(self._storage.save_events, self._encode()))
                await self._clock.sleep(SAVE_INTERVAL_S)
        finally:
            runner.close()

    async def save(self, deadline: float) -> None:
        """Save the file for the last time. `run` must have ended."""
        runner = self._storage.runner("events")
        saving = runner.run(partial(self._storage.save_events, self._encode()))
        has_finished = await within(self._clock, deadline, saving)
        if has_finished:  # Otherwise the disk may hang, and closing the runner would block.
            runner.close()

    def _encode(self) -> str:
        saved = SavedOutbox(pending=self.pending, version=self._version, has_stopped=self.has_stopped)
        return json_format.MessageToJson(saved, preserving_proto_field_name=True, indent=None) + "\n"


def _decode(text: str) -> SavedOutbox:
    try:
        return json_format.Parse(text or "{}", SavedOutbox(), ignore_unknown_fields=True)
    except json_format.ParseError as error:
        log.warning("events.json is damaged and is ignored", extra=fields(why=str(error)))
        return SavedOutbox()
