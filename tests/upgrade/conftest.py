"""Fixtures that run code with a stored release instead of today's source."""

import pytest

from tests.upgrade import releases
from tests.upgrade.releases import Release


@pytest.fixture(scope="session")
def release(tmp_path_factory):
    """The previous release."""
    return Release(releases.PREVIOUS, releases.wheel(releases.PREVIOUS), tmp_path_factory.mktemp("release"))
