"""The exception of the test kit."""

from ostraka._util.public import public

__all__ = ["ClusterError"]


@public("ostraka.testing")
class ClusterError(Exception):
    """A test cluster did not start or become healthy, or a fault could not be injected.

    This is not an `OstrakaError`, so the error handling of the program under test does not hide it.
    """
