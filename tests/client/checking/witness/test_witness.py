"""The smallest run that violates each rule, and the most similar runs that are valid."""

import random
import textwrap
from dataclasses import replace
from typing import Any

import pytest

from ostraka.checking import Outcome
from tests.client.checking.witness.known_runs import (
    BAD,
    FIRST,
    GOOD,
    ONE,
    READ,
    THREE,
    TWO,
    ok,
    put,
    run,
    unknown,
)
from tests.client.checking.witness.stores import Run, Seen, served
from tests.rigs.witness import (
    Answer,
    Changed,
    Delete,
    Keyspace,
    Observations,
    Put,
    Request,
    WitnessViolation,
    check_witness,
    just_after,
)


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
