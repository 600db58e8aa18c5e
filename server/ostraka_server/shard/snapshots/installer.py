"""Putting a received snapshot in the place of a group's store and machine."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from ostraka.clock import Clock
from ostraka_server.disk.store import ConnectionFactory, Image, Store
from ostraka_server.machine import Machine
from ostraka_server.runner import Runner
from ostraka_server.shard.checkpoint.flusher import Flusher
from ostraka_server.shard.group import Group


class Installer:
    """Puts a received image in the place of a group's store and machine.

    The log lets go of what the image covers only then: what was accepted there must not be lost to a crash that leaves
    the old store. But it lets go before consensus hears of the image: some of it may not have been chosen, and below
    what is known decided nothing tells that. After a crash in between the next start makes up for it: a store knows
    which snapshot it began as.
    """

    def __init__(
        self,
        group: Group,
        flusher: Flusher,
        store: Store,
        factory: ConnectionFactory,
        open_store: Callable[[], Store],
        machine_over: Callable[[Store], Machine],
        truncated: Callable[[int, int], Awaitable[None]],
        runner: Runner,
        clock: Clock,
    ) -> None:
        self._group = group
        self._flusher = flusher
        self._store = store
        self._factory = factory
        self._open_store = open_store
        self._machine_over = machine_over
        self._truncated = truncated
        self._runner = runner
        self._clock = clock

    async def install(self, image: Image, slot: int) -> bool:
        """Go on with the state after `slot`, unless by now the replica needs a later one, or leads: False then.

        Nothing is applied, flushed or read meanwhile; the rest of the node goes on."""
        async with self._flusher.idle():
            if self._group.replica.leads or slot < self._group.needs_through:
                return False
            self._group.applier.lose()
            self._store.close_reader()
            await self._runner.run(lambda: self._replace(image))
            await self._truncated(self._group.id, slot)
            self._store = self._flusher.store = self._open_store()
            self._group.install(self._machine_over(self._store), self._clock.now())
            return True

    async def settle(self, image: Image) -> None:
        """Go on with an image of what the group's machine is over already, or was until that turned out to be damaged.
        The flusher is at rest, and the group's own store still empty."""
        self._store.close_reader()
        await self._runner.run(lambda: self._replace(image))
        self._store = self._flusher.store = self._open_store()
        if self._group.lost:
            self._group.install(self._machine_over(self._store), self._clock.now())
        else:
            self._group.machine.rebase(self._store)

    def _replace(self, image: Image) -> None:
        self._store.close_writer()
        self._factory.replace(image)
