"""Parts of transactions over several shards, as one of the shards keeps them: staged until they are resolved, and,
where it decided the transaction as its anchor, the commit until all others have resolved theirs.

`transactions/DESIGN.md` numbers the rules that this serves."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from struct import Struct

from ostraka.v1.kv_pb2 import Operation
from ostraka.v1.transaction_pb2 import Attempt, Staged
from ostraka_server.machine.claims import Claims, Span
from ostraka_server.machine.clipping import clipped_operation
from ostraka_server.machine.domain import Domain
from ostraka_server.machine.records import decoded, named
from ostraka_server.wire.record_pb2 import Commit as CommitRecord
from ostraka_server.wire.record_pb2 import HighestBallot, StagedPart

STAGE, COMMIT, BALLOT = b"stage/", b"commit/", b"ballot"
_ATTEMPT = Struct(">IQQQ")
_ENTRY = Struct(">IQ")

Ballot = tuple[int, int]
"""Round and replica, as entries tell them."""


def name_of(attempt: Attempt) -> bytes:
    """What tells an attempt from all others."""
    return _ATTEMPT.pack(attempt.group, attempt.round, attempt.replica, attempt.number)


@dataclass(slots=True, eq=False)
class Stage:
    """A part that was staged, by the entry at `slot` of the log of `group`."""

    attempt: Attempt
    group: int
    slot: int
    claimed: Sequence[Span]
    writes: Sequence[Operation]
    """Done once the transaction is known to be committed."""

    @property
    def name(self) -> bytes:
        """Begins with that of the attempt."""
        return name_of(self.attempt) + _ENTRY.pack(self.group, self.slot)


@dataclass(frozen=True, slots=True)
class Commit:
    """A transaction that this shard has committed, and what of it is yet to be resolved elsewhere."""

    attempt: Attempt
    staged: Sequence[Staged]


class Staging:
    """A part of the machine's records."""

    def __init__(self, domain: Domain) -> None:
        self.claims = Claims()
        """To be read only."""
        self.stages: dict[bytes, Stage] = {}
        self.commits: dict[bytes, Commit] = {}
        """Both by name, the oldest first. To be read only."""
        self._of: dict[bytes, list[Stage]] = {}
        """Stages by the names of their attempts: nearly always there is one."""
        self._domain = domain
        self._ballot: Ballot = (0, 0)
        self._changed: dict[bytes, None] = {}

    # As a part of the machine

    def load(self, records: Mapping[bytes, bytes]) -> None:
        ballot = decoded(HighestBallot, records.get(BALLOT, b""))
        if ballot.group == self._domain.group:
            self._ballot = ballot.round, ballot.replica
        stages = []
        for _, data in named(records, STAGE):
            record = decoded(StagedPart, data)
            claimed = [Span(each.start, each.end, each.writes) for each in record.claims]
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
            return HighestBallot(group=self._domain.group, round=round_, replica=replica).SerializeToString()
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

    # What entries bring

    def see(self, ballot: Ballot) -> None:
        """An entry that was proposed under this ballot is being applied."""
        if ballot > self._ballot:
            self._ballot = ballot
            self._changed[BALLOT] = None

    def may_commit(self, attempt: Attempt) -> bool:
        """Whether its coordinator still leads here, as far as entries tell: any later leader may have told somebody
        that the attempt is dead."""
        return attempt.group == self._domain.group and (attempt.round, attempt.replica) == self._ballot

    def stage(self, stage: Stage) -> None:
        """Its claims stand from here on."""
        self._keep(stage)
        self._changed[STAGE + stage.name] = None

    def end(self, stage: Stage) -> None:
        """It was done, or dropped."""
        del self.stages[stage.name]
        of_attempt = self._of[name_of(stage.attempt)]
        of_attempt.remove(stage)
        if not of_attempt:
            del self._of[name_of(stage.attempt)]
        self.claims.remove(stage.name, stage.claimed)
        self._changed[STAGE + stage.name] = None

    def of(self, attempt: Attempt) -> Sequence[Stage]:
        """What is staged of it."""
        return tuple(self._of.get(name_of(attempt), ()))

    def commit(self, attempt: Attempt, staged: Sequence[Staged]) -> None:
        """It is committed; these parts are yet to be resolved."""
        self.commits[name_of(attempt)] = Commit(attempt, staged)
        self._changed[COMMIT + name_of(attempt)] = None

    def committed(self, attempt: Attempt) -> Sequence[Staged]:
        """Its parts that may be staged yet; none where it is not committed, or resolved everywhere."""
        commit = self.commits.get(name_of(attempt))
        return () if commit is None else commit.staged

    def forget(self, attempts: Iterable[Attempt]) -> None:
        """Everything of them is resolved."""
        for attempt in attempts:
            if self.commits.pop(name_of(attempt), None) is not None:
                self._changed[COMMIT + name_of(attempt)] = None

    def divide(self) -> None:
        """The shard was split, or began as a part of another: each keeps what is about its own."""
        start, end = self._domain.range
        for stage in list(self.stages.values()):
            self.end(stage)
            writes = (clipped_operation(each, start, end) for each in stage.writes)
            stage.writes = [each for each in writes if each is not None]
            stage.claimed = [part for each in stage.claimed if (part := each.within(start, end)) is not None]
            if stage.claimed:
                self.stage(stage)
        for name, commit in list(self.commits.items()):
            if not self._domain.has(commit.attempt.anchor):
                del self.commits[name]
                self._changed[COMMIT + name] = None

    def _keep(self, stage: Stage) -> None:
        self.stages[stage.name] = stage
        self._of.setdefault(name_of(stage.attempt), []).append(stage)
        self.claims.add(stage.name, stage.claimed)
