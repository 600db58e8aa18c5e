"""Runs a test against each RPC engine. The fixture `engine` is defined in `tests/conftest.py`."""

import pytest

both_engines = pytest.mark.usefixtures("engine")
"""Marks a test, or a module through `pytestmark`. A test that needs the engine's name requests the fixture instead."""
