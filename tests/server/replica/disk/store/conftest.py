"""Fixtures for the tests of the store."""

from tests.server.replica.disk.store.closing import closed_stores  # noqa: F401  # It is an autouse fixture.
