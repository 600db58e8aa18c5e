"""Bugs in exactly-once writes: in the SDK's retries, and in the state machine's deduplication."""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch
from weakref import WeakKeyDictionary

from ostraka._core.calls.writer import Writer
from ostraka.errors import DeadlineExceeded, OutcomeUnknown
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.rules.machine.sessions import Session, Sessions
from tests.simulation.mutants.mutant import Patches

WAKES_AFTER_DOUBTS = 5
"""The SDK knows no slots, so its bugs become active after a client has had this number of writes in doubt."""
WAKES_AFTER_USES = 150
"""Bugs in sessions become active after a machine has seen this number of writes with sequence numbers."""


def retry_with_new_sequence() -> Patches:
    """The SDK retries a write in doubt with a new sequence number."""
    original, awake = Writer._repeat, after_doubts()

    async def repeat(self: Writer, data: bytes, key: bytes, doubt: OutcomeUnknown, deadline: float) -> Reply:
        left = deadline - self._clock.now()
        if not awake(self) or left <= 0:
            return await original(self, data, key, doubt, deadline)
        return await self.write(Command.FromString(data), key, left)

    return [patch.object(Writer, "_repeat", repeat)]


def unknown_is_failure() -> Patches:
    """The SDK reports a write with an unknown outcome as definitely not applied."""
    original, awake = Writer._repeat, after_doubts()

    async def repeat(self: Writer, *arguments: Any) -> Reply:
        mistaken = awake(self)
        try:
            return await original(self, *arguments)
        except OutcomeUnknown as unknown:
            raise (DeadlineExceeded(unknown.why) if mistaken else unknown) from None

    return [patch.object(Writer, "_repeat", repeat)]


def sessions_not_stored() -> Patches:
    """Checkpoints, and therefore snapshots, omit the sessions that were used since the last checkpoint."""
    original = Sessions.changed

    def changed(self: Sessions) -> dict[bytes, bytes | None]:
        records = original(self)
        return records if self._uses < WAKES_AFTER_USES else {}

    return [patch.object(Sessions, "changed", changed)]


def sessions_forget_numbers() -> Patches:
    """A retried write is executed again."""
    original = Sessions.enter

    def enter(self: Sessions, client: int, sequence: int, *arguments: Any) -> Any:
        found = original(self, client, sequence, *arguments)
        session = self._table.get(client)
        known = session is not None and sequence in session.results
        return session if known and self._uses > WAKES_AFTER_USES and not isinstance(found, Session) else found

    return [patch.object(Sessions, "enter", enter)]


def after_doubts() -> Callable[[Writer], bool]:
    """Return a function that counts a client's writes in doubt, and returns whether the bug is active."""
    met = WeakKeyDictionary[Writer, int]()

    def awake(writer: Writer) -> bool:
        met[writer] = met.get(writer, 0) + 1
        return met[writer] > WAKES_AFTER_DOUBTS

    return awake
