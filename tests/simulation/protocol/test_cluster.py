"""Tests that the protocol keeps its invariants under seeded faults, and that every fault class fires."""

import pytest

from tests.simulation.protocol.tier import ProtocolTier
from tests.simulation.report import describe
from tests.simulation.subject import Subject
from tests.simulation.swarm import Size, Summary, Unit, campaign

pytestmark = pytest.mark.simulation

SUBJECT = Subject("protocol")
FIRST_SEEDS = 80


@pytest.fixture(scope="module")
def summary() -> Summary:
    """The result of a campaign that is long enough to reach every fault."""
    return campaign(SUBJECT, Size(200, Unit.SEEDS), first=FIRST_SEEDS)


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(FIRST_SEEDS))
def test_a_seed_violates_no_invariant(seed: int) -> None:
    tier = ProtocolTier()
    outcome = tier.run(tier.draw(seed))
    assert outcome.failure is None, describe(outcome, SUBJECT)


@pytest.mark.deep
@pytest.mark.ci
def test_no_invariant_is_violated(summary: Summary) -> None:
    assert not summary.failed, "\n".join(describe(outcome, SUBJECT) for outcome in summary.failed[:3])


@pytest.mark.deep
@pytest.mark.ci
def test_run_is_reproducible_in_a_process_with_another_string_hash_seed(summary: Summary) -> None:
    assert summary.repeated > 0
    assert summary.unrepeatable == []


@pytest.mark.deep
@pytest.mark.ci
def test_every_fault_class_fires(summary: Summary) -> None:
    assert summary.coverage.never == []
