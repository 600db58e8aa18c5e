from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.e2e.scenarios.real_data import RECORDS_MIN, load_kill_dump


@pytest.mark.long
@pytest.mark.e2e
def test_real_data_is_unchanged_after_all_nodes_are_killed(tmp_path: Path) -> None:
    figures = asyncio.run(load_kill_dump(tmp_path / "cities"))
    assert isinstance(figures["records"], int)
    assert figures["records"] >= RECORDS_MIN
