"""A replica catches up after the others have truncated the log entries that it lacks."""

import asyncio
from pathlib import Path

import pytest

from tests.e2e.scenarios.catch_up import catch_up_from_snapshot


@pytest.mark.e2e
@pytest.mark.long
def test_a_lagging_replica_catches_up_from_a_snapshot_under_load(tmp_path: Path) -> None:
    figures = asyncio.run(catch_up_from_snapshot(tmp_path / "cluster", writes=20_000))
    assert figures["writes missed"] == 20_000
