"""Tracks the shard's compaction revision and its lost revisions, and rejects reads outside the retained history."""

from collections.abc import Mapping

from ostraka.v1 import common_pb2
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.machine.records import decoded
from ostraka_server.wire.record_pb2 import Compacted

_NAME = b"compacted"


class History:
    """Tracks the revision before which history has been compacted. It is saved in checkpoints (`records.Part`)."""

    def __init__(self) -> None:
        self.compact_revision = 0
        """The oldest readable revision, or 0 if the shard was never compacted."""
        self.changes_after = 0
        """The revision after which all changes are kept. Row versions that ended by this revision are garbage."""
        self.gaps: list[tuple[int, int]] = []
        """For each recovery, the last revision that it has kept and the revision at which the shard has resumed."""
        self._changed = False

    def load(self, records: Mapping[bytes, bytes]) -> None:
        stored = records.get(_NAME)
        if stored is not None:
            record = decoded(Compacted, stored)
            self.compact_revision = record.revision
            self.changes_after = record.revision - 1 if record.keeps_changes else record.revision
            self.gaps = [(gap.kept, gap.resumed) for gap in record.lost]

    def changed(self) -> Mapping[bytes, bytes | None]:
        if not self._changed:
            return {}
        self._changed = False
        record = Compacted(revision=self.compact_revision, keeps_changes=self.changes_after < self.compact_revision)
        for kept, resumed in self.gaps:
            record.lost.add(kept=kept, resumed=resumed)
        return {_NAME: record.SerializeToString()}

    def check_read(self, revision: int, current: int) -> Rejected | None:
        """Return an error if a shard at revision `current` cannot be read at `revision`, or else None."""
        if revision > current:
            return _future(revision, current)
        if revision < self.compact_revision:
            return self._compacted(f"revision {revision} has been compacted")
        return self.check_lost(revision)

    def check_changes(self, after: int) -> Rejected | None:
        """Return an error if some of the changes after this revision have been discarded, or else None."""
        if after < self.changes_after:
            return self._compacted(f"the changes after revision {after} have been compacted")
        return self.check_lost(after)

    def check_lost(self, revision: int) -> Rejected | None:
        """Return an error if a recovery has skipped this revision, which a client may have seen before, or else None.

        The last skipped revision is valid, so that a watch can start at the revision that the error names.
        """
        for kept, resumed in self.gaps:
            if kept < revision < resumed - 1:
                why = f"revision {revision} was lost when the shard was recovered from the loss of its quorum"
                oldest = max(resumed, self.compact_revision)
                return Rejected(common_pb2.COMPACTED, f"{why}: read again, at revision {oldest} or later", oldest)
        return None

    def skip(self, kept: int, resumed: int) -> None:
        """Record that a recovery continues from the revision `kept` at the revision `resumed`."""
        self.gaps.append((kept, resumed))
        self._changed = True

    def compact(self, revision: int, current: int, *, keep_changes: bool) -> Rejected | None:
        """Discard the history before `revision`, or return an error. The rules are those of etcd.

        With `keep_changes`, the rows that `revision` itself replaced or deleted are kept, so a watch can start there.
        """
        if revision > current:
            return _future(revision, current)
        if revision <= self.compact_revision:
            return self._compacted(f"the history before revision {revision} has already been compacted")
        self.compact_revision = revision
        self.changes_after = revision - 1 if keep_changes else revision
        self._changed = True
        return None

    def discard_changes(self) -> None:
        """Discard the rows that the compaction revision itself replaced or deleted."""
        self.changes_after = self.compact_revision
        self._changed = True

    def _compacted(self, what: str) -> Rejected:
        oldest = self.compact_revision
        return Rejected(common_pb2.COMPACTED, f"{what}: the oldest readable revision is {oldest}", oldest)


def _future(revision: int, current: int) -> Rejected:
    message = (
        f"revision {revision} does not exist yet: the shard is at revision {current}, so use that or an earlier one"
    )
    return Rejected(common_pb2.FUTURE_REVISION, message)
