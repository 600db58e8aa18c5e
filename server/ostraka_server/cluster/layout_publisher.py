"""Whoever leads the system group sees to it that it holds the layout, with a number for the next split of each shard.

Only a change of the layout waits for the system group, and only for its next number. That is there before anybody asks:
each shard finds its own in what this node has applied of the system group.
"""

from __future__ import annotations

from collections.abc import Sequence

from ostraka.clock import Clock
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import Compare
from ostraka_server.calls.call import Call
from ostraka_server.disk.store import DamagedStore
from ostraka_server.gateway.layout import FIRST_LAYOUT, LAYOUT_KEY, Layout, Shard, allot
from ostraka_server.gateway.router import Router
from ostraka_server.levels import Level
from ostraka_server.shard.group import Group
from ostraka_server.values import Row

LOOK_S = 1.0
"""It looks this often whether something is to be published, and whenever somebody has reason to think so."""


class LayoutPublisher:
    """One node's."""

    def __init__(self, system: Group, router: Router, clock: Clock) -> None:
        self._system = system
        self._router = router
        self._clock = clock
        self._busy = False
        system.listeners.append(self.look)

    async def run(self) -> None:
        """Look again and again, for ever."""
        while True:
            await self._clock.sleep(LOOK_S)
            self.look()

    def look(self) -> None:
        """Publish what is new, where this node leads the system group."""
        if self._busy or not self._system.replica.serving or self._system.lost:
            return
        try:
            row = self._system.applier.get(LAYOUT_KEY)
        except DamagedStore:  # the group knows: another replica will lead
            return
        known = FIRST_LAYOUT if row is None else Layout.decode(row.value)
        if self._system.machine.level >= Level.SHARDS:
            known = allot(self._router.layout, known)
        if row is None or row.value != known.encode():
            self._publish(known, row)

    def next_number(self, group: int) -> int:
        """Of the shard that is split off next from this group's; 0 while none is allotted here."""
        shards = published_shards(self._system)
        taken = {each.group for each in self._router.layout.shards}
        return next((each.next for each in shards if each.group == group and each.next not in taken), 0)

    def _publish(self, layout: Layout, before: Row | None) -> None:
        """In place of what was there before, and of nothing else: another leader may have allotted numbers since."""
        command = Command()
        if self._system.machine.level < Level.SHARDS:  # in the form that all releases know
            command.put.key, command.put.value = LAYOUT_KEY, layout.encode()
        else:
            revision = 0 if before is None else before.mod_revision
            command.txn.compares.add(key=LAYOUT_KEY, operator=Compare.EQUAL, mod_revision=revision)
            put = command.txn.then.add().put
            put.key, put.value = LAYOUT_KEY, layout.encode()
        # Passed on like a client's call it would go by its key, to a shard; so it counts as passed on already.
        deadline = self._clock.now() + LOOK_S
        self._busy = True
        self._system.submit(Call(command.SerializeToString(), command, deadline, self._published, forwarded=True))

    def _published(self, reply: Reply) -> None:
        self._busy = False
        if not reply.HasField("error"):
            self.look()


def published_shards(system: Group) -> Sequence[Shard]:
    """As far as the system group's replica here has applied; none where it has no state."""
    try:
        row = None if system.lost else system.applier.get(LAYOUT_KEY)
    except DamagedStore:
        return ()
    return () if row is None else Layout.decode(row.value).shards
