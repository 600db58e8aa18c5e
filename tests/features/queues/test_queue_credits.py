"""Each job is credited exactly once while workers freeze, leaders die and shards split."""

from contextlib import suppress
from functools import partial
from math import inf
from random import Random
from types import SimpleNamespace

import pytest

from ostraka import OstrakaError
from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.workloads.recipes import credits
from tests.simulation.stack.workloads.recipes.context import Scene
from tests.simulation.violation import Violation

pytestmark = pytest.mark.simulation

STEPS_MAX = 300


async def scenario(cluster, freezes_max=inf):
    scene = Scene(SimpleNamespace(injections=(), random=Random), cluster)
    workload = credits.Credits(scene)
    client = cluster.client(timeout=20)
    random = Random(0)

    async def add_jobs():
        with suppress(OstrakaError):
            await workload.step(client, random)

    for key in scene.split_keys[:2]:
        await add_jobs()
        await client.split(key)
        await add_jobs()
        leader = cluster.must_lead
        leader.kill()
        await add_jobs()
        leader.start()
        await cluster.until_serves(leader)

    # Continue until frozen workers have lost jobs, so that the test does not depend on a lucky seed.
    counts = cluster.trace.counts
    for _ in range(STEPS_MAX):
        if counts["credit JobLost"] >= 2 or counts["credit worker frozen"] >= freezes_max:
            break
        await add_jobs()
        await cluster.sleep(0.2)

    scene.is_stopped = True
    await workload.finish()
    await cluster.sleep(0.01)  # A violation ends the run in the next iteration.
    assert counts["job credited"]
    return counts


@pytest.fixture(autouse=True)
def frequent_freezes(monkeypatch):
    monkeypatch.setattr(credits, "FREEZE_SHARE", 0.3)


@pytest.mark.deep
def test_each_job_is_credited_once():
    async def with_lost_jobs(cluster):
        counts = await scenario(cluster)
        assert counts["credit JobLost"]

    run(with_lost_jobs)


@pytest.mark.deep
@pytest.mark.parametrize("name", ["commit ignores claim", "ack follows commit", "conflict acknowledges job"])
def test_a_seeded_bug_is_detected(name):
    def run_seeds():
        for seed in range(20):  # A bug shows only if a worker freezes at a particular step.
            run(partial(scenario, freezes_max=12), seed=seed)  # With a bug, no job may ever be lost.

    with MUTANTS[name].alive(), pytest.raises(Violation, match="was credited"):
        run_seeds()
