import asyncio
from pathlib import Path

import pytest

from tests.e2e.scenarios.real_data import load_kill_dump


@pytest.mark.long
@pytest.mark.e2e
def test_real_data_is_unchanged_after_all_nodes_are_killed(tmp_path: Path) -> None:
    figures = asyncio.run(load_kill_dump(tmp_path / "cities", records_max=10_000))
    assert figures["records"] == 10_000
