"""Fixtures for the tests of `ostraka dev`."""

from contextlib import ExitStack

import pytest


@pytest.fixture(autouse=True)
def release_ports(monkeypatch):
    """Release the ports that a test has planned, as the exit of `ostraka dev` does."""
    with ExitStack() as held:
        monkeypatch.setattr("ostraka.testing._devcluster.ports._held_until_exit", held)
        yield
