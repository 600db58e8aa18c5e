"""What holders and waiters can count on while nodes hang, leaders change, and calls are given up."""

import pytest

from tests.simulation.stack.cluster import run

pytestmark = pytest.mark.simulation


def test_an_on_lost_that_raises_is_logged_and_costs_no_other_lock(caplog):
    def fail(_):
        raise RuntimeError("of the user")

    async def scenario(cluster):
        client, other = cluster.client(), cluster.client()
        taken, kept = client.lock("a", on_lost=fail), client.lock("b")
        await taken.acquire()
        await kept.acquire()
        await other.lock("a").release_by_force()
        await cluster.sleep(30)
        assert not taken
        assert kept and await kept.owned()

    run(scenario)
    assert "RuntimeError: of the user" in caplog.text
