"""Detects a data directory that was replaced by an old copy, by tracking how far each node's log has advanced.

A log's durable sequence number never decreases. Messages and reports carry the sender's sequence number, and every
Hello (the handshake message between nodes) carries the highest one that the sender has seen from each node. An old
copy must not hide by writing until it has caught up. Therefore, until a peer's first Hello arrives, the node reports to
that peer the sequence number at which its log was opened, and it compares that first Hello with the same number.

Nodes also relay the numbers in each other's Hellos, so that the evidence reaches nodes that have crashed or are new.
"""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ostraka_server.replica.disk.advice import REPLACE_NODE
from ostraka_server.replica.disk.directory.data_directory import DirectoryRefused
from ostraka_server.replica.disk.held_directory import HeldDirectory
from ostraka_server.rules.paxos.formation import PeerRejected
from ostraka_server.wire.replica_pb2 import Hello, Seen

FILE = "sightings.json"

RELAYED = "~"
"""The prefix of a key whose number was observed by another node. No node name contains it."""


class _Sighting(NamedTuple):
    """A sequence number of this node's log, and the name of the peer that has reported it."""

    sequence: int
    by: str


class RollbackGuard:
    """Tracks the log sequence numbers that one node has seen from its peers, and that they have seen from it."""

    def __init__(self, node: str, seen: Mapping[str, int]) -> None:
        """Create the guard of the node named `node`. `seen` holds the saved log sequence number of each node."""
        self._node = node
        self._seen = dict(seen)
        self._peers_with_hello: set[str] = set()
        """The peers whose first Hello has arrived."""
        self._sighting_before_start = _Sighting(0, "")
        """The highest sighting in any peer's first Hello. This process cannot have raised it."""
        self._highest_sighting = _Sighting(0, "")
        """The highest sighting in any Hello, including the relayed ones."""

    @property
    def seen(self) -> Mapping[str, int]:
        """The highest log sequence number seen from each peer, and under a `RELAYED` key the highest relayed one.

        It includes this node once a rollback was detected.
        """
        return self._seen

    def record_peer_sequence(self, node: str, sequence: int) -> None:
        """Record that the log of `node` is durable through `sequence`. Raises PeerRejected if it has moved back."""
        known = self._seen.get(node, 0)
        if sequence < known:
            raise PeerRejected(
                f"its log ends at sequence number {sequence}, but had already reached {known}: "
                "its data directory was replaced by an old copy"
            )
        self._seen[node] = sequence

    def record_relayed(self, seen: Mapping[str, int], nodes: Iterable[str]) -> None:
        """Keep what a peer's `seen` says about the logs of `nodes`, in order to pass it on.

        A relayed number can overtake the frames of its node, so `record_peer_sequence` does not use it.
        """
        for node in nodes:
            sequence = _highest(seen, node)
            if sequence > _highest(self._seen, node):
                self._seen[RELAYED + node] = sequence

    def record_own_sequence(self, by: str, sequence: int, relayed: int = 0) -> None:
        """Record that the peer `by` has seen this node's log at `sequence`, which is 0 if it never has.

        `relayed` is the number that the peer has from other nodes. Even in a first Hello, it may have come from this
        process, so it is compared only with the current end of the log.
        """
        if by not in self._peers_with_hello:
            self._peers_with_hello.add(by)
            self._sighting_before_start = max(self._sighting_before_start, _Sighting(sequence, by))
        self._highest_sighting = max(self._highest_sighting, _Sighting(sequence, by), _Sighting(relayed, by))

    def sequence_to_report(self, node: str, recovered: int, sequence: int) -> int:
        """Return the sequence number of this node's log to report to `node`.

        The log was opened at `recovered` and is now at `sequence`.
        """
        return sequence if node in self._peers_with_hello else recovered

    def check_own(self, recovered: int, sequence: int, directory: Path) -> None:
        """Raise DirectoryRefused if a peer has seen this log further ahead, now or during an earlier start.

        A rollback is also recorded in `seen`, so that later starts fail too once `seen` has been saved.
        """
        self._check_sighting(self._sighting_before_start, recovered, directory)
        self._check_sighting(self._highest_sighting, sequence, directory)
        if self._node in self._seen:
            raise _old_copy(directory, "during an earlier start, another node had seen its log further ahead")

    def _check_sighting(self, sighting: _Sighting, log_end: int, directory: Path) -> None:
        """Record a rollback and raise DirectoryRefused if the sighting is beyond `log_end`."""
        if log_end < sighting.sequence:
            self._seen[self._node] = sighting.sequence
            why = f"its log ends at sequence number {log_end}, but node {sighting.by} has seen {sighting.sequence}"
            raise _old_copy(directory, why)


def _highest(seen: Mapping[str, int], node: str) -> int:
    return max(seen.get(node, 0), seen.get(RELAYED + node, 0))


def _old_copy(directory: Path, why: str) -> DirectoryRefused:
    return DirectoryRefused(
        f"{directory} is an old copy: {why}. The node has lost its later votes, so it must not rejoin the cluster. "
        f"Replace the entire directory with the newest one. If that is lost, {REPLACE_NODE}"
    )


def load(directory: Path) -> dict[str, int]:
    """Return the saved log sequence number of each node, or none if the file is unreadable.

    Without them, only new messages can reveal a rollback.
    """
    try:
        content = json.loads((directory / FILE).read_text(encoding="utf-8"))
        # Validate the content as a Hello, which will carry it: UTF-8 names and unsigned 64-bit numbers.
        wire = Hello(seen=[Seen(node=node, sequence=sequence) for node, sequence in content.items()])
    except OSError, ValueError, AttributeError, TypeError, RecursionError:
        return {}
    return {sighting.node: sighting.sequence for sighting in wire.seen if sighting.sequence}


def save(directory: HeldDirectory, seen: Mapping[str, int]) -> None:
    """Save the log sequence number of each node atomically.

    If the write fails, the previous file remains. This function blocks.
    """
    with suppress(OSError):
        directory.write_atomically(FILE, json.dumps(dict(seen), sort_keys=True))
