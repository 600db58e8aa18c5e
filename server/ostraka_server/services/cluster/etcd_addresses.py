"""Stores the nodes' addresses of etcd's API in the system group, so that those of a stopped node stay known."""

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from ostraka._util.clock import Clock
from ostraka._util.waiting import within
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import PutRequest
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.system_store import SystemStore
from ostraka_server.rules.membership.roster import NO_ETCD_PORTS, EtcdContact, Roster

ADDRESSES_KEY: Final = b"etcd/addresses"
"""The key of the stored addresses. It is not under `settings/`, so a backup omits it.

The addresses are stored by name, so a replacement inherits those of its predecessor until it connects.
"""

CHECK_INTERVAL_S: Final = 1.0
"""The longest time between two comparisons with the stored addresses, and the timeout of storing them."""


class EtcdAddressStore:
    """Combines the addresses that the nodes have advertised to this process with the stored ones."""

    def __init__(self, system: Group, roster: Roster, is_peer_connected: Callable[[str], bool], clock: Clock) -> None:
        self._store = SystemStore(system)
        self._roster = roster
        self._is_peer_connected = is_peer_connected
        self._clock = clock
        self._stored: dict[str, EtcdContact] = {}
        """The stored addresses as of the last `_read_stored`."""
        self._changed = asyncio.Event()
        roster.listeners.append(self._changed.set)

    def current(self) -> dict[str, EtcdContact]:
        """Return the addresses of each admitted node that has a port for etcd's API, by the node's name."""
        self._read_stored()
        return self._combine_with_advertised(self._stored)

    async def run(self) -> None:
        """Keep the stored addresses up to date until cancelled. This is a task of the system group's leader."""
        while True:
            self._changed.clear()
            deadline = self._clock.now() + CHECK_INTERVAL_S
            self._read_stored()
            current = self._combine_with_advertised(self._stored)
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
        if row is not None and row.version > 0:  # A key that does not exist has the version 0.
            self._stored = {name: EtcdContact(grpc, http) for name, (grpc, http) in json.loads(row.value).items()}

    def _combine_with_advertised(self, stored: dict[str, EtcdContact]) -> dict[str, EtcdContact]:
        advertised = self._roster.etcd_addresses
        of_connected = {name: addresses for name, addresses in advertised.items() if self._is_connected(name)}

        # A node that is not connected may have advertised newer addresses to the leader, so its stored ones win.
        known = advertised | stored | of_connected
        admitted = self._roster.directory.occupants
        return {name: known[name] for name in admitted if name in known and known[name] != NO_ETCD_PORTS}

    def _is_connected(self, name: str) -> bool:
        return name == self._roster.own.name or self._is_peer_connected(name)
