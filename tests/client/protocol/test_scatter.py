"""`scatter` visits each shard once, and never reports a partly applied call as not applied."""

import pytest

from ostraka._protocol.scatter import scatter
from ostraka.errors import NoLeader, OutcomeUnknown
from tests.rigs.clocks import virtual_time


async def returning_or_raising(outcome):
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


@virtual_time
async def test_steps_run_concurrently_and_continue_in_the_shards_that_they_reveal(clock):
    shards, revealed = [1, 2], {1: [3], 2: [1, 3], 3: [4], 4: []}

    async def step(shard):
        await clock.sleep(1.0)
        shards.extend(set(revealed[shard]) - set(shards))
        return shard

    assert await scatter(step, lambda: shards) == [1, 2, 3, 4]
    assert clock.now() == 3.0


@pytest.mark.parametrize(
    ("outcomes", "change", "in_order", "raised"),
    [
        ([NoLeader("a"), NoLeader("b")], "changed", False, NoLeader),
        ([NoLeader("a"), OutcomeUnknown("b")], None, False, OutcomeUnknown),
        ([NoLeader("a"), "done"], "changed", False, OutcomeUnknown),
        ([NoLeader("a"), "done"], None, False, NoLeader),
        ([NoLeader("a"), "done"], "changed", True, NoLeader),
        (["done", NoLeader("b")], "changed", True, OutcomeUnknown),
    ],
)
def test_an_error_says_not_applied_only_if_no_shard_can_have_changed(outcomes, change, in_order, raised):
    @virtual_time
    async def check(clock):
        with pytest.raises(raised):
            await scatter(returning_or_raising, lambda: outcomes, lambda _: change, in_order=in_order)

    check()
