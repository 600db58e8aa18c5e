"""Computations that can pause between steps, so that a large log entry does not block the event loop."""

from collections.abc import Callable, Generator, Iterable
from itertools import islice
from types import GeneratorType
from typing import TYPE_CHECKING

type Steps[T] = Generator[None, None, T]
"""A computation of a `T` that yields wherever it may pause. It must hold no cursor of the store at those points."""

# `isinstance(value, Unfinished)` detects `Steps`. The abstract class narrows types, but is slow to test.
if TYPE_CHECKING:
    Unfinished = Generator
else:
    Unfinished = GeneratorType


def in_parts[T](items: Iterable[T], size: int, work: Callable[[list[T]], object]) -> Steps[None]:
    """Call `work` with `size` items at a time, and pause after each full part."""
    rest = iter(items)
    while part := list(islice(rest, size)):
        work(part)
        if len(part) == size:
            yield


def finish[T](steps: Steps[T]) -> T:
    """Run the remaining steps without a pause, and return their result."""
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            result: T = stop.value
            return result
