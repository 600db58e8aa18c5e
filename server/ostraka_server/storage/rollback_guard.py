"""How far the nodes' logs have been seen to be, which tells an old copy of a directory from the newest.

A log's durable sequence only rises. Every frame of messages tells the sender's, every hello what was seen of the
receiver's. An old copy must not catch up by writing: so until a node's first hello it is told how far the log was when
it was opened, and that hello is held against the same.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from ostraka_server.paxos.formation import Stranger
from ostraka_server.storage.data_directory import DirectoryRefused, write_whole
from ostraka_server.wire.replica_pb2 import Hello, Seen

FILE = "sightings.json"


class RollbackGuard:
    """One node's."""

    def __init__(self, node: str, seen: Mapping[str, int]) -> None:
        """`node`: its own name. `seen`: what was saved, by node."""
        self._node = node
        self._seen = dict(seen)
        self._heard: set[str] = set()
        self._before_start = self._own = (0, "")
        """How far its own log was seen, and by whom: as first hellos tell, and as any does."""

    @property
    def seen(self) -> Mapping[str, int]:
        """The furthest that each other node's log has been seen. Its own is among them once it was found to be old."""
        return self._seen

    def saw(self, node: str, sequence: int) -> None:
        """`node` says that its log is durable through `sequence`. Raises Stranger where it was further before."""
        known = self._seen.get(node, 0)
        if sequence < known:
            raise Stranger(
                f"its log ends at {sequence}, but has been seen at {known}: an old copy of its directory was put back"
            )
        self._seen[node] = sequence

    def told(self, by: str, sequence: int) -> None:
        """With every hello: the node `by` has seen this node's own log at `sequence`, or at 0."""
        if by not in self._heard:
            self._heard.add(by)
            self._before_start = max(self._before_start, (sequence, by))
        self._own = max(self._own, (sequence, by))

    def to_tell(self, node: str, recovered: int, sequence: int) -> int:
        """What `node` is told of a log that ended at `recovered` when it was opened, and ends at `sequence` now."""
        return sequence if node in self._heard else recovered

    def check_own(self, recovered: int, sequence: int, directory: Path) -> None:
        """Raises DirectoryRefused where somebody has seen more of such a log, and from then on."""
        for end, (seen, by) in ((recovered, self._before_start), (sequence, self._own)):
            if end < seen:
                self._seen[self._node] = seen
                raise _old_copy(directory, f"its log ends at {end}, but node {by} has seen it at {seen}")
        if self._node in self._seen:
            raise _old_copy(directory, "at an earlier start, another node had seen more of its log")


def _old_copy(directory: Path, why: str) -> DirectoryRefused:
    return DirectoryRefused(
        f"{directory} is an old copy: {why}. What was promised since is forgotten, so this node must not take part. "
        "Put the newest directory back, in place of this whole one; or, where it is lost, run `ostraka dump` from the "
        "remaining majority and `ostraka load` into a new cluster"
    )


def load(directory: Path) -> dict[str, int]:
    """What was saved. Nothing where that cannot be read: old copies are then noticed only as nodes are seen anew."""
    try:
        content = json.loads((directory / FILE).read_text(encoding="utf-8"))
        # As the hello that passes it on does: names are UTF-8, and numbers not negative, of 64 bits.
        wire = Hello(seen=[Seen(node=node, sequence=sequence) for node, sequence in content.items()])
    except (OSError, ValueError, AttributeError, TypeError, RecursionError):
        return {}
    return {each.node: each.sequence for each in wire.seen if each.sequence}


def save(directory: Path, seen: Mapping[str, int]) -> None:
    """Write it whole. Where the disk refuses that, what was saved before stays. Blocks."""
    with suppress(OSError):
        write_whole(directory / FILE, json.dumps(dict(seen), sort_keys=True))
