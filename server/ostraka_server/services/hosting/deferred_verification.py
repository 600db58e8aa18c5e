"""Verifies the store of one replica while that replica votes ("Verification" in `DESIGN.md`)."""

import logging

from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.disk.store import (
    DamagedStore,
)
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.snapshots.installer import Installer
from ostraka_server.services.hosting.node_parts import NodeParts
from ostraka_server.services.hosting.replica_store import ReplicaStore
from ostraka_server.services.hosting.verification import log_damage

log = logging.getLogger("ostraka.group")


class DeferredVerification:
    """Keeps a group from using its store until the store has been verified. A damaged store is replaced."""

    def __init__(self, group: Group, files: ReplicaStore, installer: Installer, node: NodeParts) -> None:
        self._group = group
        self._files = files
        self._installer = installer
        self._node = node
        self.unverified_bytes = 0
        """The size of the store until it has been verified, and then 0."""

    def begin(self) -> None:
        """Let the replica only vote until `run` ends. This must precede the group's first step."""
        self.unverified_bytes = self._files.store.used_bytes
        self._group.begin_verification()

    async def run(self) -> None:
        """Verify the store, and give the group its machine."""
        node = self._node
        group = self._group
        files = self._files
        began = node.clock.now()
        log.info("verifying the store", extra=fields(group=group.id, size=self.unverified_bytes))
        try:
            machine = await node.verifier.verify(files.store, files.machine_loader(files.store))
            log.info("store verified", extra=fields(group=group.id, seconds=round(node.clock.now() - began, 1)))
        except DamagedStore as damage:
            log_damage(group.id, damage)
            group.stats.damaged_stores += 1
            await self._installer.replace_damaged()
            machine = await files.load_machine(files.store)

        self.unverified_bytes = 0
        group.end_verification(machine)
        node.services.refresh()
