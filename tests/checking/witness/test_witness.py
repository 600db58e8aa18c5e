"""The smallest run that violates each rule, and the most similar runs that are valid."""

from __future__ import annotations

import random
import textwrap
from dataclasses import replace
from typing import Any

import pytest

from ostraka.checking import Outcome
from ostraka.checking.witness import (
    Answer,
    Changed,
    Decided,
    Delete,
    Get,
    Keyspace,
    Observations,
    Put,
    Request,
    Row,
    WitnessViolation,
    check_witness,
    just_after,
)
from tests.checking.witness.stores import Run, Seen, served

ONE, TWO, THREE = Put(b"k", b"1"), Put(b"k", b"2"), Put(b"k", b"3")
FIRST, SECOND = Row(b"k", b"1", 2, 2, 1), Row(b"k", b"2", 2, 3, 2)
READ = Get(b"k")


def ok(
    call: float, returned: float, request: Request, answer: Answer, *, stale: bool = False, at: int | None = None
) -> Seen:
    return Seen(1, call, returned, Outcome.OK, request, answer, stale, at)


def put(call: float, returned: float, request: Put, revision: int) -> Seen:
    return ok(call, returned, request, Changed(revision))


def unknown(call: float, request: Request) -> Seen:
    return Seen(2, call, None, Outcome.UNKNOWN, request)


def failed(call: float, returned: float, request: Request) -> Seen:
    return Seen(2, call, returned, Outcome.FAILED, request)


def run(*seen: Seen, order: str | None = None) -> Run:
    """Build a run whose log has the calls with the indexes in `order`. By default, it has all writes in call order."""
    writes = [number for number, each in enumerate(seen) if each.request != READ]
    numbers = writes if order is None else list(map(int, order))
    return Run(list(seen), [Decided(seen[number].request, number) for number in numbers])


GOOD: dict[str, Run] = {
    "nothing at all": run(),
    "a read of the last write": run(put(0, 1, ONE, 2), ok(2, 3, READ, FIRST)),
    "a read concurrent with a write sees the old state": run(put(0, 5, ONE, 2), ok(1, 2, READ, None)),
    "a read concurrent with a write sees the new state": run(put(0, 5, ONE, 2), ok(1, 2, READ, FIRST)),
    "concurrent writes in either order": run(put(0, 5, ONE, 3), put(0, 5, TWO, 2), order="10"),
    "times that touch overlap": run(put(0, 1, ONE, 3), put(1, 2, TWO, 2), order="10"),
    "an unknown write that never took effect": run(unknown(0, ONE), ok(1, 2, READ, None), order=""),
    "an unknown write that took effect late": run(unknown(0, ONE), put(1, 2, TWO, 2), order="10"),
    "a failed write that is not visible": run(failed(0, 1, ONE), ok(2, 3, READ, None), order=""),
    "a stale read": run(put(0, 1, ONE, 2), ok(2, 3, READ, None, stale=True)),
    "a command of an unobserved client": Run([put(0, 1, TWO, 3)], [Decided(ONE), Decided(TWO, 0)]),
    "a read with a reported position": run(put(0, 5, ONE, 2), ok(1, 2, READ, FIRST, at=1)),
}

BAD: dict[str, tuple[Run, str]] = {
    "a lost write": (run(put(0, 1, ONE, 2), order=""), "acknowledged but is not in the store's log"),
    "a failed write that took effect": (run(failed(0, 1, ONE)), "was reported as failed"),
    "a write that took effect twice": (run(put(0, 1, ONE, 2), order="00"), "took effect twice, at positions 1 and 2"),
    "an unknown write that took effect twice": (run(unknown(0, ONE), order="00"), "took effect twice"),
    "a logged request that differs from the one sent": (
        Run([put(0, 1, ONE, 2)], [Decided(TWO, 0)]),
        "a different write than the client sent: Put(key=b'k', value=b'2'",
    ),
    "a wrong result": (
        run(put(0, 1, ONE, 3)),
        "replaying the store's log gives Changed(revision=2, prev=None) at position 1",
    ),
    "writes in an order against real time": (
        run(put(0, 1, ONE, 3), put(2, 3, TWO, 2), order="10"),
        "is at position 1 of the store's log, but a client had observed position 2 before the write started",
    ),
    "a write decided before it was called": (
        run(ok(0, 1, READ, FIRST), put(2, 3, ONE, 2)),
        "is at position 1 of the store's log, but a client had observed position 1 before the write started",
    ),
    "a stale linearizable read": (
        run(put(0, 1, ONE, 2), ok(2, 3, READ, None)),
        "at log position 1 the read returns Row(",
    ),
    "a read of a value that never existed": (run(ok(0, 1, READ, FIRST)), "at log position 0 the read returns None"),
    "non-monotonic reads": (
        run(put(0, 9, ONE, 2), ok(1, 2, READ, FIRST), ok(3, 4, READ, None)),
        "the read's result was last correct at log position 0",
    ),
    "a stale read from the future": (
        run(ok(0, 1, READ, SECOND, stale=True), put(2, 3, ONE, 2), put(4, 5, TWO, 3)),
        "is at position 1 of the store's log, but a client had observed position 2 before the write started",
    ),
    "a read with a reported position that is too low": (
        run(put(0, 1, ONE, 2), ok(2, 3, READ, None, at=0)),
        "(reportedly served at log position 0): at log position 0 the read returns None, "
        "a client had observed log position 1 before the read started",
    ),
    "a read with a reported position that has another result": (
        run(put(0, 5, ONE, 2), ok(1, 2, READ, FIRST, at=0)),
        "(reportedly served at log position 0): at log position 0 the read returns None",
    ),
    "a read with a reported position that does not exist": (
        run(ok(0, 1, READ, None, at=7)),
        "(reportedly served at log position 7)",
    ),
}


def violation(run: Run) -> WitnessViolation | None:
    return check_witness(Keyspace(), run.seen, run.decided)


@pytest.mark.parametrize("run", GOOD.values(), ids=GOOD.keys())
def test_valid_run_passes(run: Run) -> None:
    assert violation(run) is None


@pytest.mark.parametrize(("run", "reason"), BAD.values(), ids=BAD.keys())
def test_invalid_run_is_reported_with_its_reason(run: Run, reason: str) -> None:
    found = violation(run)
    assert found is not None
    assert reason in str(found)


def test_text_of_a_violation() -> None:
    found = violation(run(put(0, 1, ONE, 2), put(2, 3, TWO, 3), unknown(2, THREE), ok(4, 5, READ, FIRST), order="01"))
    assert str(found) == textwrap.dedent(
        """\
        p1 Get(key=b'k') -> Row(key=b'k', value=b'1', create_revision=2, mod_revision=2, version=1)
          the read returned an impossible result: at log position 2 the read returns Row(key=b'k', value=b'2', create_revision=2, mod_revision=3, version=2), the read's result was last correct at log position 1
             p1 Put(key=b'k', value=b'2', prev=False) -> Changed(revision=3, prev=None)                   |--|
          -> p1 Get(key=b'k') -> Row(key=b'k', value=b'1', create_revision=2, mod_revision=2, version=1)        |--|"""  # noqa: E501
    )


def test_long_values_are_truncated() -> None:
    found = violation(run(put(0, 1, Put(b"k", b"x" * 1000), 9)))
    assert max(map(len, str(found).splitlines())) < 400


def test_observations_record_the_input_of_the_check() -> None:
    seen: Observations[Request, Answer] = Observations(lambda: 0.0)
    with seen.begin(1, ONE) as call:
        call.ok(Changed(2))
    with seen.begin(1, Delete(b"k", just_after(b"k"))) as call:
        call.failed()
    with seen.begin(1, READ, stale=True) as call:
        call.ok(FIRST, at=1)
    with seen.begin(1, TWO) as call:
        call.unknown()
    assert len(seen) == 4
    recorded = seen.all()
    assert [each.outcome.value for each in recorded] == ["ok", "failed", "ok", "unknown"]
    assert recorded[2] == Seen(1, recorded[2].call, recorded[2].returned, Outcome.OK, READ, FIRST, True, 1)
    assert recorded[0].returned is not None and recorded[0].returned < recorded[1].call


@pytest.mark.parametrize("wrong", [{"version": 2}, {"create_revision": 1}, {"value": b""}])
def test_every_field_of_a_row_is_compared(wrong: dict[str, Any]) -> None:
    assert violation(run(put(0, 1, ONE, 2), ok(2, 3, READ, replace(FIRST, **wrong)))) is not None


class Counting(Keyspace):
    """A keyspace that counts its reads."""

    reads = 0

    def read(self, request: Request, index: int) -> Answer:
        self.reads += 1
        return super().read(request, index)


def test_reads_do_not_search_from_the_start_of_the_log() -> None:
    good = served(random.Random(1), 3000, overlap=10)
    model = Counting()
    assert check_witness(model, good.seen, good.decided) is None
    assert model.reads < 40 * len(good.seen)
