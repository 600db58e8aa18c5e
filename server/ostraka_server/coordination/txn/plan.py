"""A transaction taken apart into what each shard has to do, and one answer made of theirs. Nothing here awaits.

Which of its lists are done depends on compares that may be in any shard. So they are guessed: at first, that all hold.
Each shard does its part of the lists that follow from the guesses, and tells how its compares turned out.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, NamedTuple

from ostraka.v1.kv_pb2 import Compare, Operation, OperationResponse, RangeRequest, TxnRequest, TxnResponse
from ostraka.v1.transaction_pb2 import Part
from ostraka_server.commands.clipping import clipped, clipped_operation
from ostraka_server.commands.txn_validation import pieces
from ostraka_server.coordination.ranges import compares_revisions, keep_sort_values, merge_rows, merge_summaries

_ANY, _ALL_HOLD, _SOME_FAIL = Part.Check.ANY, Part.Check.ALL_HOLD, Part.Check.SOME_FAIL


class Keys(NamedTuple):
    """Of a shard: [start, end); an `end` of b"" means no end."""

    start: bytes
    end: bytes
    revision: int = 0
    """Up to it the shard has the same past as the one that it was split off from."""

    def have(self, piece: Any) -> bool:
        """Whether a request names some of them."""
        return clipped(piece, self.start, self.end) is not None


class Place(NamedTuple):
    """Where an operation is done: in which shard, and as which one of its part."""

    shard: int
    number: int


@dataclass(slots=True)
class _Question:
    """The compares of a transaction, or of one within it."""

    compares: Sequence[Compare]
    guess: bool
    somewhere: list[Compare] = field(default_factory=list)
    """Those of ranges in several shards that need a key to be there, in whichever of them."""


class Plan:
    """Of one try."""

    def __init__(self, request: TxnRequest, guesses: Sequence[bool], shards: Sequence[Keys]) -> None:
        """`shards`: all that it is about, the anchor's first. Guesses that are left out are that compares hold."""
        self.shards = shards = [*shards[:-1], shards[-1]._replace(end=b"")]
        """The last one also takes an empty range at its end."""
        self.guesses: list[bool] = []
        self._request = request
        self._questions: list[_Question] = []
        self._operations: list[Operation] = []
        self._given = guesses
        self._walk(request)
        for question in self._questions:
            question.somewhere = [each for each in question.compares if self._needs_a_key(each)]
        self.parts = [Part() for _ in shards]
        """What each shard does. The anchor's gets its checks by `decide`."""
        self._places: list[list[Place]] = [self._place(each) for each in self._operations]
        for number, keys in enumerate(shards[1:], 1):
            self.parts[number].checks.extend(self._checks(keys))

    @property
    def involved(self) -> Sequence[int]:
        """The shards beside the anchor's that have anything to do."""
        asked = len(self._questions)
        return [
            number
            for number, part in enumerate(self.parts[1:], 1)
            if part.operations or any(check.compares or check.partial for check in part.checks[:asked])
        ]

    @property
    def is_guessed(self) -> bool:
        """Whether what is done depends on any compare."""
        return any(question.compares for question in self._questions)

    def corrected(self, held: Sequence[bool], expected: Sequence[int]) -> Sequence[bool]:
        """Better guesses, after a shard's checks turned out otherwise."""
        for number, (holds, wanted) in enumerate(zip(held, expected, strict=False)):
            if wanted == (_SOME_FAIL if holds else _ALL_HOLD):
                return [*self.guesses[:number], holds]
        return self.guesses

    def expected(self, shard: int) -> Sequence[int]:
        """Of each check of a part, what it has to turn out as."""
        return [check.expected for check in self.parts[shard].checks]

    def decide(self, held: dict[int, Sequence[bool]]) -> None:
        """Give the anchor its checks, by how those of the other shards have turned out: with its own it decides."""
        anchor, extra = self.shards[0], len(self._questions)
        del self.parts[0].checks[:]
        for number, question in enumerate(self._questions):
            check = self._check(question, anchor)
            for compare in question.somewhere:
                if not any(each[extra] for each in held.values()):
                    check.compares.append(_exists(compare, anchor))
                extra += 1
            if question.guess:
                check.expected = _ALL_HOLD
            elif all(each[number] for each in held.values()):
                check.expected = _SOME_FAIL
            self.parts[0].checks.append(check)

    def answer(self, responses: dict[int, Sequence[OperationResponse]], response: TxnResponse) -> None:
        """Make one answer of those of the parts."""
        for shard in responses.keys() - {0}:
            _clear_staged_revision(responses[shard])
        _fill(self._request, iter(self.guesses), iter(self._merged(responses)), response)

    # Inside

    def _walk(self, request: TxnRequest) -> None:
        """In the order in which all is done."""
        number = len(self._questions)
        guess = self._given[number] if number < len(self._given) else True
        self.guesses.append(guess)
        self._questions.append(_Question(request.compares, guess))
        for operation in request.then if guess else request.otherwise:
            if operation.HasField("txn"):
                self._walk(operation.txn)
            else:
                self._operations.append(operation)

    def _needs_a_key(self, compare: Compare) -> bool:
        """Whether the compare of a range is about several shards, and does not hold where there is no key at all."""
        return bool(compare.range_end) and _is_spread(compare, self.shards) and not _holds_of_nothing(compare)

    def _place(self, operation: Operation) -> list[Place]:
        places = []
        for number, keys in enumerate(self.shards):
            part = clipped_operation(operation, keys.start, keys.end)
            if part is not None and part is not operation:
                keep_sort_values(part.range)
            if part is not None:
                places.append(Place(number, len(self.parts[number].operations)))
                self.parts[number].operations.append(part)
        return places

    def _checks(self, keys: Keys) -> Iterator[Part.Check]:
        for question in self._questions:
            check = self._check(question, keys)
            if question.guess:
                check.expected = _ALL_HOLD
            yield check
        for question in self._questions:
            for compare in question.somewhere:
                yield Part.Check(compares=[_exists(compare, keys)])

    def _check(self, question: _Question, keys: Keys) -> Part.Check:
        """The compares that are about these keys."""
        check = Part.Check()
        for compare in question.compares:
            own = clipped(compare, keys.start, keys.end)
            if own is not None:
                (check.partial if compare in question.somewhere else check.compares).append(own)
        return check

    def _merged(self, responses: dict[int, Sequence[OperationResponse]]) -> Iterator[OperationResponse]:
        for operation, places in zip(self._operations, self._places, strict=True):
            found = [responses[place.shard][place.number] for place in places]
            parts = [self.parts[place.shard].operations[place.number] for place in places]
            yield found[0] if len(found) == 1 else _together(operation, parts, found)


def problem_of(request: TxnRequest, shards: Sequence[Keys]) -> str:
    """What cannot be asked of several shards."""
    for piece in pieces(request):
        if not _is_spread(piece, shards):
            continue
        if type(piece) is Compare:
            target = piece.WhichOneof("target") or ""
            if target == "unchanged_since" and piece.unchanged_since <= _one_shard_through(piece, shards):
                continue
            if target == "unchanged_since" or (target.endswith("revision") and getattr(piece, target)):
                return (
                    f"{target} cannot be compared over a range that spans shards, because each shard has its own "
                    "revisions; use one compare for each shard"
                )
        elif type(piece) is RangeRequest:
            if piece.revision > _one_shard_through(piece, shards):
                return (
                    "a range that spans shards cannot be read at a revision, because each shard has its own "
                    "revisions; use one range for each shard"
                )
            if compares_revisions(piece) and not piece.revision:
                return (
                    "a range that spans shards cannot be sorted or filtered by revision, because each shard has "
                    "its own revisions; use one range for each shard"
                )
    return ""


def _one_shard_through(piece: Any, shards: Sequence[Keys]) -> int:
    """Up to which revision the shards of a range were one."""
    _, *later = (keys for keys in shards if keys.have(piece))
    return min(keys.revision for keys in later)


def _is_spread(piece: Any, shards: Sequence[Keys]) -> bool:
    return sum(keys.have(piece) for keys in shards) > 1


def _holds_of_nothing(compare: Compare) -> bool:
    """Whether it holds of a key that is absent."""
    target = compare.WhichOneof("target") or ""
    if target in ("value", "unchanged_since"):
        return target == "unchanged_since"
    wanted: int = getattr(compare, target)
    return {
        Compare.EQUAL: wanted == 0,
        Compare.NOT_EQUAL: wanted != 0,
        Compare.GREATER: False,
        Compare.LESS: wanted > 0,
    }[compare.operator]


def _exists(compare: Compare, keys: Keys) -> Compare:
    """Whether the range of a compare has any of these keys."""
    own = clipped(compare, keys.start, keys.end)
    if own is None:
        return Compare(key=keys.start or b"\0", operator=Compare.LESS, version=0)  # which never holds
    return Compare(key=own.key, range_end=own.range_end, operator=Compare.GREATER, version=0)


def _clear_staged_revision(responses: Sequence[OperationResponse]) -> None:
    """What a staged part writes gets its revision when it is resolved: until then that is told as 0."""
    staged = 0
    for each in responses:
        if each.HasField("put"):
            staged, each.put.header.revision = each.put.header.revision, 0
        elif each.HasField("delete"):
            each.delete.header.revision = 0
        elif staged:
            for kv in (each.get.kv, *each.range.kvs):
                if kv.mod_revision == staged:
                    kv.mod_revision = 0
                if kv.create_revision == staged:
                    kv.create_revision = 0


def _together(
    operation: Operation, parts: Sequence[Operation], found: Sequence[OperationResponse]
) -> OperationResponse:
    """One response of those of several shards."""
    whole = OperationResponse()
    if operation.HasField("delete"):
        whole.delete.header.CopyFrom(found[0].delete.header)
        whole.delete.deleted = sum(each.delete.deleted for each in found)
        whole.delete.prev_kvs.extend(chain.from_iterable(each.delete.prev_kvs for each in found))
    else:
        ranges = [each.range for each in found]
        merge_summaries(operation.range, [part.range for part in parts], ranges, whole.range)
        merge_rows(operation.range, ranges, whole.range)
    return whole


def _fill(
    request: TxnRequest, guesses: Iterator[bool], done: Iterator[OperationResponse], response: TxnResponse
) -> None:
    response.succeeded = next(guesses)
    for operation in request.then if response.succeeded else request.otherwise:
        if operation.HasField("txn"):
            nested = response.responses.add().txn
            nested.header.revision = response.header.revision
            _fill(operation.txn, guesses, done, nested)
        else:
            response.responses.append(next(done))
