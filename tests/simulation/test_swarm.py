"""Tests that a campaign runs the requested seeds, sums their results, and repeats a sample."""

from collections import Counter

import pytest

from tests.simulation.faults import Fault
from tests.simulation.paths import PATHS
from tests.simulation.subject import Subject
from tests.simulation.swarm import SAMPLED_EVERY, Size, Summary, Unit, campaign
from tests.simulation.tier import Outcome
from tests.simulation.tiers import TIERS
from tests.simulation.workers import Task, TaskResult, run_task

SUBJECT = Subject("protocol")


def task_result(seed: int, *, cpu_s: float = 1.0) -> TaskResult:
    """Return a run of one simulated hour."""
    return TaskResult(Outcome(SUBJECT.draw(seed), f"{seed:x}", 10, 3600.0, Counter(), None), cpu_s)


def summary(*runs: TaskResult) -> Summary:
    summary = Summary(SUBJECT)
    for each in runs:
        summary.add(each)
    return summary


@pytest.mark.parametrize(("unit", "done"), [(Unit.SEEDS, 3), (Unit.HOURS, 3), (Unit.CPU_MINUTES, 1.5)])
def test_campaign_progress_is_measured_in_its_unit(unit: Unit, done: float) -> None:
    assert Size(10, unit).done(summary(*(task_result(seed, cpu_s=30) for seed in range(3)))) == done


def test_campaign_reports_the_faults_and_paths_that_no_run_reached() -> None:
    first, second = task_result(1), task_result(2)
    first.outcome.counts.update(SUBJECT.the_tier.faults - {Fault.PAUSE})
    second.outcome.counts.update(set(PATHS["protocol"]) - {"nack"})

    both = summary(first, second)
    assert f"\n  missed: {Fault.PAUSE}, nack\n" in both.text(1.0)
    assert both.figures()["protocol missed"] == [Fault.PAUSE, "nack"]
    assert PATHS.keys() <= TIERS.keys()


def test_combined_hash_depends_on_the_order_of_runs() -> None:
    assert summary(task_result(1), task_result(2)).digest != summary(task_result(2), task_result(1)).digest


@pytest.mark.deep
@pytest.mark.simulation
def test_campaign_runs_each_seed_once_and_a_sample_twice() -> None:
    size = Size(3, Unit.SEEDS)
    reported = list[int]()
    one = campaign(SUBJECT, size, first=5, processes=1, progress=lambda summary: reported.append(summary.runs))
    assert reported == [1, 2, 3]
    assert (one.runs, one.repeated, one.unrepeatable) == (3, 1, [])
    assert one.digest == summary(*(run_task(Task(SUBJECT, seed)) for seed in (5, 6, 7))).digest


def test_nondeterministic_run_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def nondeterministic(tasks: object, processes: object, hash_seed: int) -> object:
        yield TaskResult(Outcome(SUBJECT.draw(0), str(hash_seed), 1, 1.0, Counter(), None), 1.0)

    monkeypatch.setattr("tests.simulation.swarm.run_tasks", nondeterministic)
    one = campaign(SUBJECT, Size(1, Unit.SEEDS))
    assert one.unrepeatable == [0]
    assert not one.passed


def test_one_run_in_fifty_is_repeated() -> None:
    assert 1 / SAMPLED_EVERY == 0.02
