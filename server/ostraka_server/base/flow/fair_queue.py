"""Fair queueing, which keeps a flow with a long backlog from delaying the other flows."""

from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from sortedcontainers import SortedList


class _Turn(NamedTuple):
    finish: float
    """The virtual time at which the flow's first item would finish."""
    number: int
    """Orders the turns with the same finish by their arrival."""
    flow: Hashable


@dataclass(slots=True)
class _Flow[Item: Hashable]:
    costs: OrderedDict[Item, int]
    """The waiting items with their costs, oldest first."""
    turn: _Turn


class FairQueue[Item: Hashable]:
    """Serves items in the order in which they would finish if all flows were served at the same speed.

    A flow, such as a connection, keeps the order of its own items. With equal costs, the flows are served round robin.
    """

    def __init__(self) -> None:
        self._flows: dict[Hashable, _Flow[Item]] = {}
        self._turns: SortedList[_Turn] = SortedList()
        self._numbers = count()
        self._virtual_time = 0.0
        """The cost that a flow would have been served if it had always been waiting."""

    def __bool__(self) -> bool:
        return bool(self._flows)

    def __contains__(self, flow: Hashable) -> bool:
        return flow in self._flows

    @property
    def first(self) -> Item:
        """The item whose turn it is. The queue must not be empty."""
        return next(iter(self._flows[self._turns[0].flow].costs))

    def add(self, flow: Hashable, item: Item, cost: int = 1) -> None:
        """Append an item to a flow."""
        if flow not in self._flows:
            self._flows[flow] = _Flow(OrderedDict(), self._schedule(flow, self._virtual_time + cost))
        self._flows[flow].costs[item] = cost

    def pop(self, flow: Hashable | None = None) -> Item:
        """Remove and return `first`, or the oldest item of `flow`, and charge its cost to its flow."""
        if flow is None:
            flow = self._turns[0].flow
        waiting = self._flows[flow]
        item, cost = waiting.costs.popitem(last=False)
        finish = waiting.turn.finish
        # If all flows were served at the same speed, each would have received an equal share of this cost.
        self._virtual_time = min(finish, self._virtual_time + cost / len(self._flows))

        self._turns.remove(waiting.turn)
        if waiting.costs:
            next_cost = next(iter(waiting.costs.values()))
            waiting.turn = self._schedule(flow, finish + next_cost)
        else:
            del self._flows[flow]
        return item

    def discard(self, flow: Hashable, item: Item) -> None:
        """Remove an item if it is in the queue. The flow keeps its turn while it has other items."""
        waiting = self._flows.get(flow)
        if waiting is None:
            return

        waiting.costs.pop(item, None)
        if not waiting.costs:
            self._turns.remove(waiting.turn)
            del self._flows[flow]

    def _schedule(self, flow: Hashable, finish: float) -> _Turn:
        turn = _Turn(finish, next(self._numbers), flow)
        self._turns.add(turn)
        return turn
