"""Cluster formation with real handshakes over simulated connections, and faults during it."""

import logging
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from ostraka_server.replica.disk.log import LogFailed
from ostraka_server.rules.paxos.formation import FormationStage
from tests.simulation.stack.simulator import loop
from tests.simulation.stack.simulator.cluster import LIMITS, LOG, PAXOS, STORE, Cluster, configs
from tests.simulation.stack.simulator.disk import Disk
from tests.simulation.stack.simulator.process import adopt
from tests.simulation.timeline import Timeline
from tests.simulation.trace import Trace

pytestmark = pytest.mark.simulation


def from_the_start(scenario: Callable[[Cluster], Coroutine[Any, Any, None]]) -> None:
    """Run the scenario, starting before the first handshake."""
    timeline = Timeline()

    async def live() -> None:
        cluster = Cluster(timeline, Trace(timeline), 1, configs(3, STORE, LIMITS, LOG, PAXOS))
        try:
            await scenario(cluster)
        finally:
            cluster.end()

    loop.run(timeline, live(), adopt)


@pytest.mark.deep
def test_no_node_serves_until_all_founders_are_present() -> None:
    async def scenario(cluster: Cluster) -> None:
        late = cluster.nodes[2]
        late.kill()
        await cluster.sleep(5.0)
        assert not any(cluster.serving)
        late.start()
        await cluster.until(lambda: all(cluster.serving), 5.0)

    from_the_start(scenario)


@pytest.mark.deep
def test_a_node_without_data_logs_that_it_waits_for_init(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "ostraka.node")

    async def scenario(cluster: Cluster) -> None:
        for node in cluster.nodes[1:]:
            node.kill()
        await cluster.sleep(3.0)

    from_the_start(scenario)
    *_, why = (record.fields["why"] for record in caplog.records if record.message == "waiting to join a cluster")
    assert all(text in why for text in ("n2:2", "n3:2", "run `ostraka init`"))


@pytest.mark.deep
def test_a_waiting_node_periodically_logs_the_missing_nodes(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "ostraka.node")

    def logged() -> list[str]:
        logged = [record.fields["nodes"] for record in caplog.records if record.message == "waiting for other nodes"]
        caplog.clear()
        return logged

    async def scenario(cluster: Cluster) -> None:
        first, *others = cluster.nodes
        await cluster.until(lambda: all(cluster.serving), 5.0)
        await cluster.sleep(3.0)
        logged()
        others[0].kill()
        await cluster.sleep(60.0)
        assert logged() == []
        others[1].kill()
        await cluster.sleep(60.0)
        assert logged() == ["n2 at n2:2, n3 at n3:2"] * 2
        assert first.life is not None

    from_the_start(scenario)


@pytest.mark.scaled
@pytest.mark.parametrize("step", [1, 2, 5, 8])
def test_a_disk_failure_during_formation_stops_its_node(step: int) -> None:
    """The node does not retry, because a disk's contents are unknown after an error."""

    async def scenario(cluster: Cluster) -> None:
        node = cluster.nodes[0]
        node.disk.log.fail(step, OSError("I/O error"))
        await cluster.until(lambda: node.life is None, 5.0)
        assert isinstance(node.ended_by, LogFailed)
        node.disk.lose_power(cluster.random)
        node.start()
        await cluster.until(lambda: all(cluster.serving), 10.0)

    from_the_start(scenario)


@pytest.mark.deep
def test_formation_survives_power_losses_at_any_step() -> None:
    async def scenario(cluster: Cluster) -> None:
        for number in range(12):
            node = cluster.nodes[number % 3]
            await cluster.sleep(0.003)
            node.kill(power_loss=True)
            node.start()
        await cluster.until(lambda: all(cluster.serving), 10.0)
        assert len({node.disk.record and node.disk.record.members for node in cluster.nodes}) == 1

    from_the_start(scenario)


@pytest.mark.deep
def test_a_member_that_returns_with_an_empty_directory_waits_to_replace_itself() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.until(lambda: all(cluster.serving), 5.0)
        node = cluster.nodes[1]
        node.kill()
        node.disk = Disk()
        node.watch.distrust(node.name)
        node.start()
        await cluster.sleep(3.0)
        assert "ostraka node replace n2" in node.up.gateway.rejection.error.message
        assert node.disk.record is not None
        assert node.disk.record.stage is FormationStage.FORMATTED

    from_the_start(scenario)
