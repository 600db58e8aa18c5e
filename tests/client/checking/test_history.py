import asyncio
from collections.abc import Callable, Iterator
from itertools import count

import pytest

from ostraka._util.clock import next_turn
from ostraka.checking import History, Kind, Operation, Outcome, check_linearizable


def ticking() -> Callable[[], float]:
    """A clock that advances by a second whenever it is read."""
    seconds: Iterator[int] = count()
    return lambda: float(next(seconds))


def test_operations_are_recorded_with_their_results_in_call_order() -> None:
    history = History(ticking())
    with history.put(1, b"k", b"v") as call:
        call.ok(revision=2)
    with history.get(2, b"k") as call:
        call.ok(value=b"v", revision=2)
    with history.delete(3, b"k") as call:
        call.ok(existed=True, revision=3)
    with history.get(2, b"k") as call:
        call.ok()
    assert history.operations() == [
        Operation(1, 0, 1, Outcome.OK, Kind.PUT, b"k", b"v", 2),
        Operation(2, 2, 3, Outcome.OK, Kind.GET, b"k", b"v", 2),
        Operation(3, 4, 5, Outcome.OK, Kind.DELETE, b"k", None, 3, True),
        Operation(2, 6, 7, Outcome.OK, Kind.GET, b"k", None),
    ]


def test_call_in_flight_is_unknown() -> None:
    history = History(ticking())
    with history.put(1, b"k", b"v") as call:
        assert history.operations() == [Operation(1, 0, None, Outcome.UNKNOWN, Kind.PUT, b"k", b"v")]
        call.failed()
    assert history.operations() == [Operation(1, 0, 1, Outcome.FAILED, Kind.PUT, b"k", b"v")]


def _interrupted(history: History, *, recorded: bool) -> None:
    with history.put(1, b"k", b"v") as call:
        if recorded:
            call.failed()
        raise ConnectionError("gone")


@pytest.mark.parametrize(("recorded", "outcome"), [(False, Outcome.UNKNOWN), (True, Outcome.FAILED)])
def test_exception_propagates_and_makes_an_unrecorded_outcome_unknown(recorded: bool, outcome: Outcome) -> None:
    history = History(ticking())
    with pytest.raises(ConnectionError):
        _interrupted(history, recorded=recorded)
    assert history.operations()[0].outcome is outcome


async def _put_forever(history: History) -> None:
    with history.put(1, b"k", b"v"):
        await asyncio.Event().wait()


def test_a_cancelled_task_leaves_an_unknown_write() -> None:
    async def run(history: History) -> None:
        task = asyncio.create_task(_put_forever(history))
        await next_turn()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    history = History(ticking())
    asyncio.run(run(history))
    assert history.operations() == [Operation(1, 0, None, Outcome.UNKNOWN, Kind.PUT, b"k", b"v")]


def test_block_without_an_outcome_is_an_error() -> None:
    history = History(ticking())
    with pytest.raises(RuntimeError, match="ended without an outcome"), history.get(1, b"k"):
        pass


def test_outcome_can_be_recorded_only_once() -> None:
    with History(ticking()).get(1, b"k") as call:
        call.unknown()
        with pytest.raises(RuntimeError, match="already recorded"):
            call.ok()


def test_put_cannot_return_a_value() -> None:
    with History(ticking()).put(1, b"k", b"v") as call:
        with pytest.raises(ValueError, match="no value"):
            call.ok(value=b"v")
        call.unknown()


@pytest.mark.parametrize("now", [lambda: 7.0, iter(range(100, 0, -1)).__next__], ids=["stands still", "goes back"])
def test_recorded_times_increase_even_if_the_clock_does_not(now: Callable[[], float]) -> None:
    history = History(now)
    with history.put(1, b"k", b"a") as call:
        call.ok()
    with history.get(1, b"k") as call:
        call.ok()
    write, read = history.operations()
    assert write.returned is not None
    assert write.call < write.returned < read.call
    assert not check_linearizable(history.operations()).ok


IMPOSSIBLE: dict[str, Callable[[], Operation]] = {
    "unknown with a return": lambda: Operation(1, 0, 1, Outcome.UNKNOWN, Kind.PUT, b"k", b"v"),
    "ok without a return": lambda: Operation(1, 0, None, Outcome.OK, Kind.PUT, b"k", b"v"),
    "returned before its call": lambda: Operation(1, 1, 0, Outcome.OK, Kind.GET, b"k"),
    "put without value": lambda: Operation(1, 0, 1, Outcome.OK, Kind.PUT, b"k"),
    "delete with value": lambda: Operation(1, 0, 1, Outcome.OK, Kind.DELETE, b"k", b"v"),
    "get with existed": lambda: Operation(1, 0, 1, Outcome.OK, Kind.GET, b"k", existed=True),
    "failed get with value": lambda: Operation(1, 0, 1, Outcome.FAILED, Kind.GET, b"k", b"v"),
    "unknown put with revision": lambda: Operation(1, 0, None, Outcome.UNKNOWN, Kind.PUT, b"k", b"v", 2),
    "absent key with revision": lambda: Operation(1, 0, 1, Outcome.OK, Kind.GET, b"k", None, 2),
    "delete of nothing with revision": lambda: Operation(1, 0, 1, Outcome.OK, Kind.DELETE, b"k", None, 2, False),
}


@pytest.mark.parametrize("make", IMPOSSIBLE.values(), ids=IMPOSSIBLE.keys())
def test_inconsistent_operation_is_rejected(make: Callable[[], Operation]) -> None:
    with pytest.raises(ValueError, match=r"operation|returned|put|delete|revision"):
        make()
