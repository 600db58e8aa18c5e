"""Fixtures for the tests of the store."""

from tests.disk.store.closing import closed_stores  # noqa: F401
