"""A garbage collection on which a test can rely, and a check for reference cycles."""

import gc
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType, FunctionType

OLDEST_GENERATION = 2


def collect_garbage() -> None:
    """Run a full collection on this thread.

    `gc.collect` does nothing while another thread is collecting. That may be a thread of the test's servers, or the one
    that the SDK starts shortly after a finalizer has made a call.
    """
    this_thread = threading.get_ident()
    has_collected = False

    def observe(phase: str, details: dict[str, int]) -> None:
        nonlocal has_collected
        has_collected |= threading.get_ident() == this_thread and details["generation"] == OLDEST_GENERATION

    gc.callbacks.append(observe)
    try:
        while not has_collected:
            gc.collect()
    finally:
        gc.callbacks.remove(observe)


@contextmanager
def forbidding_cycles(package: str) -> Iterator[None]:
    """Fail if the block leaves an object, a function or a frame of `package` in an unreachable reference cycle."""
    collect_garbage()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        collect_garbage()
        garbage = {id(each) for each in gc.garbage}
        suspects = (each for each in gc.garbage if _name_of(each).startswith(package))
        names = sorted({_name_of(each) for each in suspects if _reaches_itself(each, garbage)})
        assert names == [], f"these are in reference cycles: {names}"
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


def _name_of(value: object) -> str:
    if isinstance(value, FrameType):
        return f"{value.f_globals.get('__name__')}.{value.f_code.co_qualname}"
    definition = value if isinstance(value, FunctionType) else type(value)
    return f"{definition.__module__}.{definition.__qualname__}"


def _reaches_itself(start: object, garbage: set[int]) -> bool:
    """Return whether `start` is part of a cycle, as opposed to being kept by one, such as a cycle of the test's rig."""
    unvisited = set(garbage)
    pending = [start]
    while pending:
        for referent in gc.get_referents(pending.pop()):
            if referent is start:
                return True
            if id(referent) in unvisited:
                unvisited.remove(id(referent))
                pending.append(referent)
    return False
