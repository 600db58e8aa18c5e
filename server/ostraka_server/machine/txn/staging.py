"""The state that a shard keeps for cross-shard transactions.

A participant keeps each staged part until it is resolved. The anchor keeps the commit record until all other shards
have resolved their parts. `coordination/txn/DESIGN.md` has the rules of the protocol.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from struct import Struct

from ostraka.v1.kv_pb2 import Operation
from ostraka.v1.transaction_pb2 import Attempt, Staged
from ostraka_server.commands.clipping import clipped_operation
from ostraka_server.machine.claims import Claim, Claims
from ostraka_server.machine.key_range import KeyRange
from ostraka_server.machine.records import decoded, named
from ostraka_server.wire.record_pb2 import Commit as CommitRecord
from ostraka_server.wire.record_pb2 import HighestBallot, StagedPart

STAGE, COMMIT, BALLOT = b"stage/", b"commit/", b"ballot"
_ATTEMPT = Struct(">IQQQ")
_ENTRY = Struct(">IQ")

Ballot = tuple[int, int]
"""The round and the replica of a ballot, as recorded in an entry."""


def name_of(attempt: Attempt) -> bytes:
    """Return the unique id of an attempt."""
    return _ATTEMPT.pack(attempt.group, attempt.round, attempt.replica, attempt.number)


@dataclass(slots=True, eq=False)
class Stage:
    """A part that was staged, by the entry at `slot` of the log of `group`."""

    attempt: Attempt
    group: int
    slot: int
    claimed: Sequence[Claim]
    writes: Sequence[Operation]
    """The writes to apply once the transaction is known to have committed."""

    @property
    def name(self) -> bytes:
        """The unique id of the part, which starts with the id of its attempt."""
        return name_of(self.attempt) + _ENTRY.pack(self.group, self.slot)


@dataclass(frozen=True, slots=True)
class Commit:
    """A transaction that this shard committed as the anchor, with the parts that other shards must resolve."""

    attempt: Attempt
    staged: Sequence[Staged]


class Staging:
    """The staged parts and commit records of one shard. Implements `records.Part`."""

    def __init__(self, key_range: KeyRange) -> None:
        self.claims = Claims()
        """The claims of all staged parts. Callers must not modify them."""
        self.stages: dict[bytes, Stage] = {}
        self.commits: dict[bytes, Commit] = {}
        """`stages` and `commits` are keyed by id, oldest first. Callers must not modify them."""
        self._of: dict[bytes, list[Stage]] = {}
        """The staged parts by attempt id. An attempt nearly always has just one."""
        self._key_range = key_range
        self._ballot: Ballot = (0, 0)
        self._changed: dict[bytes, None] = {}

    # Records

    def load(self, records: Mapping[bytes, bytes]) -> None:
        ballot = decoded(HighestBallot, records.get(BALLOT, b""))
        if ballot.group == self._key_range.group:
            self._ballot = ballot.round, ballot.replica
        stages = []
        for _, data in named(records, STAGE):
            record = decoded(StagedPart, data)
            claimed = [Claim(each.start, each.end, each.writes) for each in record.claims]
            stages.append(Stage(record.attempt, record.group, record.slot, claimed, list(record.writes)))
        for stage in sorted(stages, key=lambda each: (each.slot, each.name)):
            self._keep(stage)
        for name, data in named(records, COMMIT):
            commit = decoded(CommitRecord, data)
            self.commits[name] = Commit(commit.attempt, list(commit.staged))

    def changed(self) -> Mapping[bytes, bytes | None]:
        changed = {name: self._record(name) for name in self._changed}
        self._changed.clear()
        return changed

    def _record(self, name: bytes) -> bytes | None:
        if name == BALLOT:
            round_, replica = self._ballot
            return HighestBallot(group=self._key_range.group, round=round_, replica=replica).SerializeToString()
        if name.startswith(COMMIT):
            commit = self.commits.get(name[len(COMMIT) :])
            if commit is None:
                return None
            return CommitRecord(attempt=commit.attempt, staged=commit.staged).SerializeToString()
        stage = self.stages.get(name[len(STAGE) :])
        if stage is None:
            return None
        record = StagedPart(attempt=stage.attempt, writes=stage.writes, group=stage.group, slot=stage.slot)
        for each in stage.claimed:
            record.claims.add(**each._asdict())
        return record.SerializeToString()

    # Changes made by entries

    def observe_ballot(self, ballot: Ballot) -> None:
        """Record the ballot of the entry that is being applied."""
        if ballot > self._ballot:
            self._ballot = ballot
            self._changed[BALLOT] = None

    def may_commit(self, attempt: Attempt) -> bool:
        """Return whether the attempt's coordinator is still the leader, according to the applied entries.

        A later leader may already have reported the attempt as aborted.
        """
        return attempt.group == self._key_range.group and (attempt.round, attempt.replica) == self._ballot

    def stage(self, stage: Stage) -> None:
        """Store a staged part and take its claims."""
        self._keep(stage)
        self._changed[STAGE + stage.name] = None

    def end(self, stage: Stage) -> None:
        """Remove a part that was applied or discarded, and release its claims."""
        del self.stages[stage.name]
        of_attempt = self._of[name_of(stage.attempt)]
        of_attempt.remove(stage)
        if not of_attempt:
            del self._of[name_of(stage.attempt)]
        self.claims.remove(stage.name, stage.claimed)
        self._changed[STAGE + stage.name] = None

    def of(self, attempt: Attempt) -> Sequence[Stage]:
        """Return the staged parts of an attempt."""
        return tuple(self._of.get(name_of(attempt), ()))

    def commit(self, attempt: Attempt, staged: Sequence[Staged]) -> None:
        """Record that the attempt has committed and that these parts must be resolved."""
        self.commits[name_of(attempt)] = Commit(attempt, staged)
        self._changed[COMMIT + name_of(attempt)] = None

    def committed(self, attempt: Attempt) -> Sequence[Staged]:
        """Return the committed parts of an attempt, or nothing if it did not commit or has been forgotten."""
        commit = self.commits.get(name_of(attempt))
        return () if commit is None else commit.staged

    def forget(self, attempts: Iterable[Attempt]) -> None:
        """Remove the commit records of attempts that have been resolved in every shard."""
        for attempt in attempts:
            if self.commits.pop(name_of(attempt), None) is not None:
                self._changed[COMMIT + name_of(attempt)] = None

    def finish_split(self) -> None:
        """Drop the claims, writes and commit records that belong to the other shard after a split."""
        start, end = self._key_range.range
        for stage in list(self.stages.values()):
            self.end(stage)
            writes = (clipped_operation(each, start, end) for each in stage.writes)
            stage.writes = [each for each in writes if each is not None]
            stage.claimed = [part for each in stage.claimed if (part := each.within(start, end)) is not None]
            if stage.claimed:
                self.stage(stage)
        for name, commit in list(self.commits.items()):
            if not self._key_range.has(commit.attempt.anchor):
                del self.commits[name]
                self._changed[COMMIT + name] = None

    def _keep(self, stage: Stage) -> None:
        self.stages[stage.name] = stage
        self._of.setdefault(name_of(stage.attempt), []).append(stage)
        self.claims.add(stage.name, stage.claimed)
