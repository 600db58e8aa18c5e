"""Saves the node directory and the addresses of the nodes in `peers.json`, and restores them at startup.

The file is a cache. If it is missing or damaged, the node learns the directory from its replica of the system group, or
from the first peer that it reaches.
"""

import asyncio
import json
import logging
from dataclasses import asdict
from functools import partial
from hashlib import blake2b
from typing import Any

from ostraka._util.clock import Clock
from ostraka_server.replica.disk.directory.storage import Storage
from ostraka_server.routing.peers.admission.address_book import AddressBook, Route
from ostraka_server.routing.peers.admission.hellos import valid_contact
from ostraka_server.routing.peers.admission.standing import Standing
from ostraka_server.rules.membership.directory import Contact, Directory
from ostraka_server.rules.membership.roster import Roster

SAVE_RETRY_S = 0.1
"""How often `until_saved` checks the file, and requests another attempt to write it."""

log = logging.getLogger("ostraka.peers")


class KnownPeers:
    """Keeps the saved copy of a node's roster up to date."""

    def __init__(self, standing: Standing, book: AddressBook, storage: Storage) -> None:
        """Restore the roster of a node that belongs to a cluster. This blocks the calling thread."""
        self._standing = standing
        self._book = book
        self._storage = storage
        self._saved = storage.known_peers() if standing.cluster else ""
        if self._saved:
            is_restored = restore(self._saved, standing.cluster, standing.roster, book.routes)
            if not is_restored:
                log.warning("ignoring peers.json, which is damaged or belongs to another cluster")
        book.refresh()
        self._changed = asyncio.Event()
        book.listeners.append(self._changed.set)

    async def run(self) -> None:
        """Save the roster whenever it changes, until cancelled."""
        runner = self._storage.runner("peers")  # A sync must not block the event loop.
        try:
            while True:
                self._changed.clear()
                text = self._unsaved()
                if text is not None:
                    await runner.run(partial(self._save, text))
                await self._changed.wait()
        finally:
            runner.close()

    async def until_saved(self, clock: Clock) -> None:
        """Return once the file holds the current roster. While the disk is full, this keeps trying."""
        while self._unsaved() is not None:
            self._changed.set()
            await clock.sleep(SAVE_RETRY_S)

    def save(self) -> None:
        """Save the roster if it has changed. This blocks the calling thread."""
        text = self._unsaved()
        if text is not None:
            self._save(text)

    def _unsaved(self) -> str | None:
        """Return the contents that the file should have, or None if it needs no change."""
        standing = self._standing
        if not standing.cluster:
            return None
        text = encode(standing.cluster, standing.roster, self._book.routes)
        return None if text == self._saved else text

    def _save(self, text: str) -> None:
        self._storage.save_known_peers(text)
        # The storage does not report a failed write, so only reading the file shows what it holds.
        self._saved = self._storage.known_peers()


def encode(cluster: int, roster: Roster, routes: dict[str, Route]) -> str:
    """Return the contents of `peers.json`."""
    directory = roster.directory
    content = {
        "cluster": f"{cluster:016x}",
        "directory": directory.encode().hex() if directory.is_stored else "",
        "nodes": {
            f"{node.id:016x}": {"name": node.name, **asdict(roster.contact(node))} for node in directory.admitted
        },
        "routes": routes,
    }
    return json.dumps(content | {"checksum": _checksum(content)}, indent=2)


def restore(text: str, cluster: int, roster: Roster, routes: dict[str, Route]) -> bool:
    """Update `roster` and `routes` from the contents of `peers.json`, or return False if they are invalid."""
    try:
        content = json.loads(text)
        saved_checksum = content.pop("checksum")  # It covers all other fields.
        is_intact = saved_checksum == _checksum(content)
        is_own_cluster = content["cluster"] == f"{cluster:016x}"
        if not (is_intact and is_own_cluster):
            return False

        directory = Directory.decode(bytes.fromhex(content["directory"])) if content["directory"] else roster.directory
        contacts = {int(hex_id, 16): _contact(saved) for hex_id, saved in content["nodes"].items()}
        saved_routes = {name: Route(*map(str, addresses)) for name, addresses in content["routes"].items()}
    except ValueError, KeyError, AttributeError, TypeError, RecursionError:
        return False

    routes.update(saved_routes)
    roster.adopt(directory)
    for node in roster.directory.admitted:
        # This node's own contact comes from its configuration, which may have changed since the file was saved.
        if node.id != roster.own.id and node.id in contacts:
            roster.locate(node.id, contacts[node.id])
    return True


def _contact(saved: dict[str, Any]) -> Contact:
    return valid_contact(
        Contact(saved["replica_address"], saved["client_address"], saved["http_address"], saved["zone"])
    )


def _checksum(content: dict[str, Any]) -> str:
    return blake2b(json.dumps(content, sort_keys=True).encode(), digest_size=16).hexdigest()
