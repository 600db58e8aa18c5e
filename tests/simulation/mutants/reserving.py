"""Bugs in reservations, with which transactions take turns at contended keys."""

from typing import Any
from unittest.mock import patch

from ostraka._core.calls import writer
from ostraka._core.calls.writer import Writer
from ostraka.errors import Aborted, OutcomeUnknown
from ostraka.v1.common_pb2 import RESERVED
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.shard.reservations.memory import ReservedMemory
from ostraka_server.replica.shard.reservations.queues import Place, ReservationQueues
from ostraka_server.replica.shard.reservations.reservations import Reservations
from tests.simulation.mutants.mutant import Patches


def doubt_resent_with_reservation() -> Patches:
    """A commit in doubt is resent with its reservation. If a leader rejects it, the function runs again."""
    original = Writer._repeat

    async def repeat(self: Writer, data: bytes, key: bytes, doubt: OutcomeUnknown, deadline: float) -> Reply:
        try:
            return await self._caller.call(data, key, write=True, timeout=deadline - self._clock.now())
        except Exception as error:
            if isinstance(error, Aborted) and error.detail.reason == RESERVED:
                raise
        return await original(self, data, key, doubt, deadline)

    return [patch.object(Writer, "_repeat", repeat), patch.object(writer, "_without_reservations", lambda data: data)]


def last_in_first_out() -> Patches:
    """A key is granted to its newest waiter."""
    original = ReservationQueues._take_wanted

    def take_wanted(self: ReservationQueues, place: Place, *, may_wait: bool) -> bool:
        has_all = original(self, place, may_wait=may_wait)
        if place.wanted:
            self._queues[place.awaited].waiters.move_to_end(place, last=False)
        return has_all

    return [patch.object(ReservationQueues, "_take_wanted", take_wanted)]


def reservations_never_expire() -> Patches:
    """A reservation outlives a client that has stopped renewing it."""
    return [patch.object(Reservations, "_expire_client_of", Reservations._renew)]


def commits_do_not_yield() -> Patches:
    """A leader proposes a commit that writes a key which another transaction has reserved."""
    return [patch.object(ReservationQueues, "conflict", lambda self, reservation, written: None)]


def loser_keeps_its_keys() -> Patches:
    """A transaction that keeps losing to plain writes holds its keys until its timeout."""
    return [patch.object(ReservationQueues, "has_waiters", lambda self, place: False)]


def reserved_memory_leaks() -> Patches:
    """A node keeps counting the memory of a reservation that has ended."""

    def give_back(self: ReservedMemory, *arguments: Any) -> None:
        pass

    return [patch.object(ReservedMemory, "give_back", give_back)]
