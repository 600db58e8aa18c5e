"""Tests how an `IterationBudget` divides the iterations of the event loop among connections."""

import asyncio
from collections.abc import Iterable

from ostraka._util.clock import next_turn
from ostraka_server.api.grpc.builtin.rpc import MESSAGE_COST
from ostraka_server.api.grpc.builtin.server import ITERATION_COST_MAX
from ostraka_server.base.flow.budget import TURN_COST_MAX, IterationBudget
from tests.rigs.clocks import VirtualClock, virtual_time

TURNS_PER_ITERATION = ITERATION_COST_MAX // TURN_COST_MAX


class Source:
    """Input of a given cost."""

    def __init__(self, cost: int) -> None:
        self.left, self.turns = cost, 0

    def take_turn(self, budget: int) -> int:
        cost = min(self.left, budget)
        self.left -= cost
        self.turns += 1
        return cost


def requested(turns: IterationBudget, costs: Iterable[int]) -> list[Source]:
    sources = list(map(Source, costs))
    for each in sources:
        turns.run_in_turns(each)
    return sources


def test_a_lone_request_is_processed_immediately_and_needs_no_event_loop() -> None:
    (source,) = requested(IterationBudget(ITERATION_COST_MAX), [TURN_COST_MAX - 1])
    assert (source.left, source.turns) == (0, 1)


@virtual_time
async def test_a_busy_source_gets_one_turn_per_iteration_however_often_it_asks(clock: VirtualClock) -> None:
    turns, source = IterationBudget(ITERATION_COST_MAX), Source(3 * TURN_COST_MAX + 1)
    for iteration in range(1, 5):
        for _ in range(3 if source.left else 0):
            turns.run_in_turns(source)
        assert source.turns == iteration
        await next_turn()
    assert (source.left, source.turns) == (0, 4)


@virtual_time
async def test_busy_sources_alternate_in_the_order_of_their_arrival(clock: VirtualClock) -> None:
    sources = requested(IterationBudget(ITERATION_COST_MAX), 3 * TURNS_PER_ITERATION * [10 * TURN_COST_MAX])
    for expected in (1, 0, 0), (2, 0, 0), (2, 1, 0), (2, 1, 1), (3, 1, 1), (3, 2, 1):
        assert [each.turns for each in sources] == [count for count in expected for _ in range(TURNS_PER_ITERATION)]
        await next_turn()


@virtual_time
async def test_a_turn_without_a_whole_frame_still_has_a_cost(clock: VirtualClock) -> None:
    sources = requested(IterationBudget(ITERATION_COST_MAX), (2 * ITERATION_COST_MAX + 1) * [0])
    for expected in ITERATION_COST_MAX, 2 * ITERATION_COST_MAX, len(sources):
        assert sum(each.turns for each in sources) == expected
        await next_turn()


@virtual_time
async def test_tasks_share_the_limit_with_connections(clock: VirtualClock) -> None:
    turns = IterationBudget(ITERATION_COST_MAX)
    for _ in range(ITERATION_COST_MAX // MESSAGE_COST):
        await turns.enter(MESSAGE_COST)
    (source,) = requested(turns, [1])
    assert source.turns == 0
    await turns.enter(MESSAGE_COST)
    assert source.turns == 1


@virtual_time
async def test_waiting_tasks_continue_according_to_their_cost(clock: VirtualClock) -> None:
    turns, cost = IterationBudget(ITERATION_COST_MAX), ITERATION_COST_MAX // 8
    tasks, done = [asyncio.create_task(turns.enter(cost)) for _ in range(24)], []
    for _ in range(10):
        await next_turn()
        done.append(sum(each.done() for each in tasks))
    assert sorted(set(done)) == [8, 16, 24]


@virtual_time
async def test_a_cancelled_task_does_not_block_the_others(clock: VirtualClock) -> None:
    turns = IterationBudget(ITERATION_COST_MAX)
    requested(turns, 8 * TURNS_PER_ITERATION * [TURN_COST_MAX])
    cancelled, other = asyncio.create_task(turns.enter(MESSAGE_COST)), asyncio.create_task(turns.enter(MESSAGE_COST))
    await next_turn()
    assert cancelled.cancel()
    await other
