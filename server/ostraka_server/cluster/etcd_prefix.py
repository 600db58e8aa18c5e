"""Reads the prefix of etcd's API from this node's replica of the system group."""

from __future__ import annotations

from ostraka._shared.etcd_prefix import PREFIX_KEY
from ostraka_server.disk.store import DamagedStore
from ostraka_server.shard.group import Group


class EtcdPrefix:
    """The stored prefix, as far as this node knows it."""

    def __init__(self) -> None:
        self.system: Group | None = None
        """The replica of the system group, once it is open."""
        self._prefix: bytes | None = None

    def get(self) -> bytes | None:
        """Return the prefix, or None if the API is not enabled. Once it is known, this does not read the replica."""
        if self._prefix is None:
            self.refresh()
        return self._prefix

    def refresh(self) -> None:
        """Read the replica. The known prefix is kept if the replica lacks it, as it does while it is rebuilt."""
        if self.system is None or self.system.lost:
            return
        try:
            row = self.system.applier.get(PREFIX_KEY)
        except DamagedStore:  # The group has noticed the damage, and requests a snapshot.
            return
        if row is not None:
            self._prefix = row.value
