"""The exception of the test kit."""

from __future__ import annotations

__all__ = ["ClusterError"]


class ClusterError(Exception):
    """A test cluster did not start or become healthy, or a fault could not be injected.

    This is not an `OstrakaError`, so the error handling of the program under test does not hide it.
    """
