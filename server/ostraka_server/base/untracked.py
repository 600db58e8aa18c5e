"""Hides objects from the cyclic garbage collector, which pauses the node for as long as it scans them."""

from collections.abc import Callable
from typing import Final


def _find_untrack() -> Callable[[object], None]:
    try:
        import ctypes

        return ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))
    except ImportError, AttributeError:  # Without ctypes, the pauses are only longer.
        return lambda instance: None


untrack: Final = _find_untrack()
"""Exclude an object from all collections. It must never be part of a reference cycle, because that would leak.

Python does the same for a tuple of numbers. Unlike `gc.freeze`, this affects no other object, so the cycles of a closed
replica can still be collected.
"""
