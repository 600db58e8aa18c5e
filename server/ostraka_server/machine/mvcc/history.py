"""Tracks the shard's compaction revision, and rejects reads outside the retained history."""

from __future__ import annotations

from collections.abc import Mapping

from ostraka.v1 import common_pb2
from ostraka_server.commands.results import Rejected
from ostraka_server.machine.records import decoded
from ostraka_server.wire.record_pb2 import Compacted

_NAME = b"compacted"


class History:
    """Tracks the revision before which history has been compacted. It is saved in checkpoints (`records.Part`)."""

    def __init__(self) -> None:
        self.compact_revision = 0
        """The oldest readable revision, or 0 if the shard was never compacted."""
        self._changed = False

    def load(self, records: Mapping[bytes, bytes]) -> None:
        stored = records.get(_NAME)
        if stored is not None:
            self.compact_revision = decoded(Compacted, stored).revision

    def changed(self) -> Mapping[bytes, bytes | None]:
        if not self._changed:
            return {}
        self._changed = False
        return {_NAME: Compacted(revision=self.compact_revision).SerializeToString()}

    def check_read(self, revision: int, current: int) -> Rejected | None:
        """Return an error if a shard at revision `current` cannot be read at `revision`, or else None."""
        if revision > current:
            return _future(revision, current)
        return self._compacted(f"revision {revision} has been compacted") if revision < self.compact_revision else None

    def compact(self, revision: int, current: int) -> Rejected | None:
        """Discard the history before `revision`, or return an error. The rules are those of etcd."""
        if revision > current:
            return _future(revision, current)
        if revision <= self.compact_revision:
            return self._compacted(f"the history before revision {revision} has already been compacted")
        self.compact_revision, self._changed = revision, True
        return None

    def _compacted(self, what: str) -> Rejected:
        oldest = self.compact_revision
        return Rejected(common_pb2.COMPACTED, f"{what}: the oldest readable revision is {oldest}", oldest)


def _future(revision: int, current: int) -> Rejected:
    message = (
        f"revision {revision} does not exist yet: the shard is at revision {current}, so use that or an earlier one"
    )
    return Rejected(common_pb2.FUTURE_REVISION, message)
