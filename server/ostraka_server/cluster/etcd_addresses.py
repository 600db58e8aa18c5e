"""Stores the nodes' addresses of etcd's API in the system group, so that those of a stopped node stay known."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from ostraka._shared.waiting import within
from ostraka.clock import Clock
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import PutRequest
from ostraka_server.calls.errors import RequestFailed
from ostraka_server.gateway.system_store import SystemStore
from ostraka_server.membership.roster import Roster
from ostraka_server.shard.group import Group

ADDRESSES_KEY: Final = b"etcd/addresses"
"""The key of the stored addresses. It is not under `settings/`, so a backup omits it.

The addresses are stored by name, so a replacement inherits those of its predecessor until it connects.
"""

CHECK_INTERVAL_S: Final = 1.0
"""The longest time between two comparisons with the stored addresses, and the timeout of storing them."""


class EtcdAddressStore:
    """Combines the addresses that the nodes have advertised to this process with the stored ones."""

    def __init__(self, system: Group, roster: Roster, hears: Callable[[str], bool], clock: Clock) -> None:
        self._store = SystemStore(system)
        self._roster = roster
        self._hears = hears
        self._clock = clock
        self._stored: dict[str, tuple[str, str]] = {}
        """The stored addresses as of the last call of `current`."""
        self._changed = asyncio.Event()
        roster.listeners.append(self._changed.set)

    def current(self) -> dict[str, tuple[str, str]]:
        """Return the gRPC address and the JSON address of each admitted node that has either, by the node's name.

        A node that is not connected may have advertised newer addresses to the leader, so the stored ones win.
        """
        self._read_stored()
        roster = self._roster
        live = {name: addresses for name, addresses in roster.etcd_addresses.items() if self._is_live(name)}
        known = roster.etcd_addresses | self._stored | live  # Each mapping overrides those before it.
        return {name: known[name] for name in roster.directory.occupants if any(known.get(name, ()))}

    async def run(self) -> None:
        """Keep the stored addresses up to date until cancelled. This is a task of the system group's leader."""
        while True:
            self._changed.clear()
            deadline = self._clock.now() + CHECK_INTERVAL_S
            current = self.current()
            if current != self._stored:
                put = PutRequest(key=ADDRESSES_KEY, value=json.dumps(current).encode())
                with suppress(RequestFailed):  # The next comparison repeats a failed write.
                    await self._store.execute(Command(put=put), deadline)
            if current or self._stored:
                await within(self._clock, deadline, self._changed.wait())
            else:  # A cluster without these ports needs no timer.
                await self._changed.wait()

    def _read_stored(self) -> None:
        """Update `_stored`, unless the replica cannot be read, or lacks the key as it does during a rebuild."""
        row = self._store.get(ADDRESSES_KEY)
        if row is not None and row.version:
            self._stored = {name: (grpc, http) for name, (grpc, http) in json.loads(row.value).items()}

    def _is_live(self, name: str) -> bool:
        return name == self._roster.own.name or self._hears(name)
