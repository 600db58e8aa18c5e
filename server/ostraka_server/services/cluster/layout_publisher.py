"""Stores the shard layout in the system group, together with a reserved number for the next split of each shard.

Only a split depends on the system group, and only for that number. Because the number is reserved in advance, a
shard's leader finds it in its own replica of the system group.
"""

import asyncio

from ostraka._util.clock import Clock
from ostraka._util.waiting import within
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.values import Row
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.local import published_shards
from ostraka_server.routing.gateway.routing import FIRST_LAYOUT, LAYOUT_KEY, Layout, RoutingTable, allot
from ostraka_server.routing.gateway.system_store import SystemStore, conditional_write

CHECK_INTERVAL_S = 1.0
"""The longest time between two checks for an unpublished shard layout, and the timeout of publishing it."""


class LayoutPublisher:
    """Keeps the shard layout in the system group up to date with the splits that this node has applied."""

    def __init__(self, system: Group, table: RoutingTable, clock: Clock) -> None:
        self._system = system
        self._store = SystemStore(system)
        self._table = table
        self._clock = clock
        self._is_writing = False
        self._wake_up = asyncio.Event()
        table.subscribe(lambda group: self._wake_up.set())

    async def run(self) -> None:
        """Publish changes until cancelled. This is a task of the system group's leader."""
        while True:
            self._wake_up.clear()
            self.publish()
            await within(self._clock, self._clock.now() + CHECK_INTERVAL_S, self._wake_up.wait())

    def publish(self) -> None:
        """Submit a write if the stored shard layout is out of date and no earlier write is in flight."""
        if self._is_writing:
            return
        row = self._store.get(LAYOUT_KEY)
        if row is None:  # The replica cannot be read.
            return

        is_stored = row.version > 0
        stored = Layout.decode(row.value) if is_stored else FIRST_LAYOUT
        layout = allot(self._table.layout, stored, self._table.retired)
        if not is_stored or row.value != layout.encode():
            self._write(layout, row)

    def next_number(self, group: int) -> int:
        """Return the number that is reserved for the group's next child shard, or 0 if this node knows none yet."""
        shards = published_shards(self._system)
        taken = {shard.group for shard in self._table.layout.shards}
        number = next((shard.next for shard in shards if shard.group == group), 0)

        # The stored layout may lag behind a split that has used the number, or behind a recovery that has retired it.
        return number if number > self._table.retired and number not in taken else 0

    def _write(self, layout: Layout, previous: Row) -> None:
        """Store the shard layout if the stored one is still `previous`.

        Another leader may have reserved shard numbers in the meantime.
        """
        command = conditional_write({LAYOUT_KEY: previous.mod_revision}, {LAYOUT_KEY: layout.encode()})
        self._is_writing = True
        self._store.submit(command, self._clock.now() + CHECK_INTERVAL_S, self._written)

    def _written(self, reply: Reply) -> None:
        self._is_writing = False
        # The layout may have changed during the write. A failure waits for the next check, to avoid a busy loop.
        if not reply.HasField("error"):
            self._wake_up.set()
