"""A run fails if a component does not announce its work or its deadline, and a step leaves out the other components."""

from collections.abc import Callable
from contextlib import ExitStack
from unittest.mock import patch

import pytest

from ostraka_server.replica.shard.agenda import Duty
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.violation import Violation

pytestmark = pytest.mark.simulation


def leader_group(cluster: Cluster) -> Group:
    return cluster.must_lead.up.replicas.groups[FIRST_GROUP]


@pytest.mark.deep
@pytest.mark.parametrize(
    ("name", "duty_of"),
    [
        ("writes", lambda group: group.proposer.duty),
        ("read index", lambda group: group.read_index.duty),
        ("lease expiry", lambda group: group.calls.waits.expiry),
    ],
    ids=["writes", "reads", "leases"],
)
def test_work_that_is_not_announced_fails_the_run(name: str, duty_of: Callable[[Group], Duty]) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client_through(cluster.must_lead)
        await client.put("key", "value")
        await cluster.sleep(1.0)
        duty = duty_of(leader_group(cluster))
        assert not duty.is_announced

        with patch.object(Duty, "is_announced", create=True, new=_Forgetful(duty)):
            await client.put("key", "value", ttl=60)
            await client.get("key")

    with pytest.raises(Violation, match=f"G1: .* {name} has work that was not announced"):
        run(scenario)


class _Forgetful:
    """Replaces the attribute `Duty.is_announced`, and drops the announcements of one duty."""

    def __init__(self, victim: Duty) -> None:
        self._victim = victim

    def __get__(self, duty: Duty, owner: type) -> bool:
        return duty is not self._victim and vars(duty)["is_announced"]

    def __set__(self, duty: Duty, is_announced: bool) -> None:
        vars(duty)["is_announced"] = is_announced


@pytest.mark.deep
def test_a_deadline_of_a_duty_that_is_not_announced_fails_the_run() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.client().put("key", "value")
        leader_group(cluster).proposer.duty.deadline = lambda: 1e9
        await cluster.sleep(1.0)

    with pytest.raises(Violation, match=r"G1: .* writes has a deadline that was not announced"):
        run(scenario)


@pytest.mark.deep
def test_a_deadline_that_the_driver_does_not_know_fails_the_run() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.sleep(1.0)
        leadership = leader_group(cluster).replica.leadership
        assert leadership is not None
        leadership.heartbeat_at = 0.0
        await cluster.sleep(1.0)

    with pytest.raises(Violation, match="G3: "):
        run(scenario)


@pytest.mark.deep
def test_a_lone_put_visits_only_the_proposer_and_only_once() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("key", "value")
        await cluster.sleep(1.0)

        with ExitStack() as stack:
            visits = [
                (name, stack.enter_context(patch.object(component, name, wraps=getattr(component, name))))
                for group in cluster.groups(FIRST_GROUP)
                for component, name in (
                    (group.proposer, "propose_writes"),
                    (group.read_index, "step"),
                    (group.calls.waits, "lead"),
                    (group.calls.waits, "follow"),
                    (group.calls.waits, "take_unblocked"),
                )
            ]
            await client.put("key", "value")
            await cluster.sleep(1.0)
        assert [(name, spy.call_count) for name, spy in visits if spy.called] == [("propose_writes", 1)]

    run(scenario)
