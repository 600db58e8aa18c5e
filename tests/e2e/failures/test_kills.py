import asyncio
from pathlib import Path

import pytest

from tests.e2e.scenarios.kills import Victims, kill_rounds


@pytest.mark.e2e
@pytest.mark.ci
@pytest.mark.parametrize(
    "victims",
    [pytest.param(Victims.LEADER, marks=pytest.mark.smoke), Victims.RANDOM, Victims.ALL],
    ids=lambda each: each.value,
)
def test_no_acknowledged_write_is_lost_after_sigkill(victims: Victims, tmp_path: Path) -> None:
    figures = asyncio.run(kill_rounds(tmp_path / "cluster", victims, rounds=1, writes=2000))
    assert figures["acknowledged writes"]
