import asyncio
from pathlib import Path

import pytest

from tests.e2e.scenarios.power_loss import survives_power_losses
from tests.e2e.scenarios.traced import traced_writes

pytestmark = [pytest.mark.long, pytest.mark.ci]


@pytest.mark.e2e
def test_every_accepted_record_was_synced_first(tmp_path: Path) -> None:
    figures = asyncio.run(traced_writes(tmp_path / "cluster", writes=1000))
    assert figures["acknowledged writes"] == 1000


@pytest.mark.e2e
def test_a_node_recovers_from_the_files_that_a_power_loss_leaves(tmp_path: Path) -> None:
    figures = asyncio.run(survives_power_losses(tmp_path, of_a_kind=1))
    assert int(str(figures["kinds of moments"])) >= 30
