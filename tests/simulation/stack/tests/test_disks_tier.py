"""The `disks` tier passes, and detects a leader that stays on a bad disk."""

from __future__ import annotations

import pytest

from ostraka_server.cluster.slow_node import SlowNode
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.tiers import disks
from tests.simulation.tiers import TIERS
from tests.simulation.violation import Violation

pytestmark = [pytest.mark.simulation, pytest.mark.deep]


def test_an_episode_passes(monkeypatch):
    monkeypatch.setattr(disks, "EPISODES", 1)
    tier = TIERS["disks"]
    assert tier.run(tier.draw(0)).failure is None


def test_a_leader_that_stays_on_a_bad_disk_is_detected(monkeypatch):
    async def scenario(cluster):
        episode = disks.Episode(cluster, cluster.random)
        monkeypatch.setattr(episode, "_choose_bad_disks", lambda: [cluster.must_lead])
        monkeypatch.setattr(episode, "_change_candidates", lambda: cluster.sleep(0))
        await episode.run()

    monkeypatch.setattr(SlowNode, "_yield_leaderships", lambda self: 0)
    monkeypatch.setattr(disks, "FAST_WITHIN_S", 15.0)
    with pytest.raises(Violation, match="leads shard 1, and writes have waited"):
        run(scenario)
