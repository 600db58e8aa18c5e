"""The search for a linearization: an instant for each operation, between call and return, that explains every result.

This is the algorithm of Wing and Gong (1993) with Lowe's memoization (2017), in the form that Porcupine popularized.
Any operation that was called before the earliest remaining return may be placed next. The search cannot pass that
return until its operation is placed.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from ostraka.checking._timeline import Timeline


class Timed(Protocol):
    """An operation that takes effect at one instant between the times `call` and `before`.

    `before` is infinite if the operation may never have taken effect.
    """

    @property
    def call(self) -> float: ...
    @property
    def before(self) -> float: ...


class Model[OpIn: Timed, State](Protocol):
    """The sequential specification that linearizability is checked against.

    Its states must be hashable and must not be None.

    If two operations with unknown outcomes lead from one state to the same state, they must do so from every state.
    """

    @property
    def initial(self) -> State: ...

    def step(self, state: State, operation: OpIn, /) -> State | None:
        """Return the state after `operation`, or None if the operation is impossible in `state`."""

    def is_read(self, operation: OpIn, /) -> bool:
        """Return whether `operation` acts as a read, which means that it never enables another operation."""


@dataclass(frozen=True, slots=True)
class Search[Op: Timed, State]:
    """The result of a linearizability search.

    `order` is a valid linearization unless `exhausted_budget` or `culprit` is set.
    """

    steps: int
    """The number of search configurations (partial orders with their resulting states) that were tried."""
    exhausted_budget: bool
    """Whether the linearizability search stopped at its limit, `max_steps`, without reaching a verdict."""
    culprit: Op | None
    """The offending operation, if any. The history is linearizable only until just before this operation returned."""
    order: tuple[Op, ...]
    """The operations in linearization order.

    If there is no linearization, this is the valid prefix that got furthest in time.
    """
    state: State
    """The state of the sequential model after the operations in `order` have been applied."""


def search[Op: Timed, State](model: Model[Op, State], operations: Iterable[Op], max_steps: int) -> Search[Op, State]:
    """Search for a linearization of `operations` under `model`, trying at most `max_steps` configurations.

    Every operation must satisfy `call <= before`.
    """
    return _Searcher(model, operations).run(max_steps)


class _Progress(NamedTuple):
    """How far a partial linearization has got before a dead end. A greater tuple has got further."""

    deadline: float
    """The return that it could not pass."""
    culprit: int
    """The operation that returned there."""
    length: int


class _Placement[State](NamedTuple):
    """One operation of a partial linearization, with everything that is needed to backtrack from it."""

    operation: int
    state_before: State
    untried: Iterator[tuple[int, State]]
    """The other operations that could take this place, each with its resulting state."""


class _Searcher[Op: Timed, State]:
    """A depth-first search for a linearization.

    *Required* operations must take effect, and *optional* ones may never have taken effect. The required ones are
    numbered first, in call order. The optional ones are tried last, and the search ends as soon as all required ones
    are placed.
    """

    def __init__(self, model: Model[Op, State], operations: Iterable[Op]) -> None:
        self._model = model
        self._operations = sorted(operations, key=lambda op: (op.before == math.inf, op.call))
        self._is_read = [model.is_read(op) for op in self._operations]
        required = [op for op in self._operations if op.before < math.inf]
        self._required_count = len(required)
        self._timeline = Timeline([op.call for op in required], [op.before for op in required])

        self._placed_required = 0
        """The bit mask of the required operations that are placed."""
        self._placed_optional = 0
        """The bit mask of the optional operations that are placed. Bit 0 stands for the first of them."""
        self._path: list[_Placement[State]] = []

        # The report of a violation shows the dead end that has got furthest.
        self._furthest = _Progress(deadline=-math.inf, culprit=-1, length=-1)
        self._furthest_path: list[int] = []
        self._furthest_state = model.initial

    def run(self, max_steps: int) -> Search[Op, State]:
        # A configuration is the set of placed operations and the resulting state. The rest of the search depends on
        # nothing else, so each configuration is explored only once.
        seen: set[tuple[int, int, int, State]] = set()
        state = self._model.initial
        choices = self._choices(state)
        while self._timeline:
            # Find a choice that leads to a new configuration.
            for operation, after in choices:
                self._place(operation)
                configuration = (*self._placed_set(), after)
                if configuration not in seen:
                    break
                self._undo(operation)
            else:  # There is none, so the search backtracks.
                self._note_dead_end(state)
                if not self._path:
                    return self._unexplained(len(seen), exhausted_budget=False)
                operation, state, choices = self._path.pop()
                self._undo(operation)
                continue

            if len(seen) == max_steps:
                return self._unexplained(len(seen), exhausted_budget=True)
            seen.add(configuration)
            self._path.append(_Placement(operation, state, choices))
            state = after
            choices = self._choices(after)

        order = tuple(self._operations[placement.operation] for placement in self._path)
        return Search(steps=len(seen), exhausted_budget=False, culprit=None, order=order, state=state)

    def _choices(self, state: State) -> Iterator[tuple[int, State]]:
        """Yield each operation that can be linearized next with the resulting state, earliest deadline first."""
        step = self._model.step
        operations = self._operations
        window, first_to_return = self._timeline.window()
        possible = []
        for operation in window:
            after = step(state, operations[operation])
            if after is None:
                continue
            if after == state and self._is_read[operation]:
                # Any valid order stays valid if this read is moved here, so no alternative needs to be tried.
                yield operation, after
                return
            possible.append((operation, after))

        # Trying the earliest deadline first shortens the search several times over for histories without revisions.
        possible.sort(key=lambda choice: operations[choice[0]].before)
        yield from possible
        yield from self._optional_choices(state, operations[first_to_return].before)

    def _optional_choices(self, state: State, deadline: float) -> Iterator[tuple[int, State]]:
        """Yield the operations with unknown outcomes that can be linearized next, each with the state that it leads to.

        Only operations that started by `deadline` qualify, and only one is yielded for each resulting state: the one
        that was called first.
        """
        reached = {state}
        for number, operation in enumerate(self._operations[self._required_count :]):
            if operation.call > deadline:
                return
            is_placed = (self._placed_optional >> number) & 1
            after = None if is_placed else self._model.step(state, operation)
            if after is not None and after not in reached:
                reached.add(after)
                yield self._required_count + number, after

    def _place(self, operation: int) -> None:
        if operation < self._required_count:
            self._placed_required ^= 1 << operation
            self._timeline.remove(operation)
        else:
            self._placed_optional ^= 1 << (operation - self._required_count)

    def _undo(self, operation: int) -> None:
        if operation < self._required_count:
            self._placed_required ^= 1 << operation
            self._timeline.restore(operation)
        else:
            self._placed_optional ^= 1 << (operation - self._required_count)

    def _placed_set(self) -> tuple[int, int, int]:
        """Return the set of operations linearized so far, in a compact form for memoizing the search.

        It consists of the first operation that is not linearized, a bit mask of the operations from there on, and a bit
        mask of the operations that may never have taken effect. Its size therefore depends on the concurrency, and not
        on the length of the history.
        """
        first = self._timeline.first()
        return first, self._placed_required >> first, self._placed_optional

    def _note_dead_end(self, state: State) -> None:
        """Before backtracking, save the current partial linearization for the report if it is the best so far.

        The best one gets furthest in time or, in a tie, has the most operations.
        """
        _, culprit = self._timeline.window()
        reached = _Progress(self._operations[culprit].before, culprit, len(self._path))
        if reached > self._furthest:
            self._furthest = reached
            self._furthest_path = [placement.operation for placement in self._path]
            self._furthest_state = state

    def _unexplained(self, steps: int, *, exhausted_budget: bool) -> Search[Op, State]:
        order = tuple(self._operations[operation] for operation in self._furthest_path)
        culprit = None if exhausted_budget else self._operations[self._furthest.culprit]
        return Search(steps, exhausted_budget, culprit, order, self._furthest_state)
