from __future__ import annotations

from pathlib import Path

import pytest

from bench.cost import OPERATIONS, costs


@pytest.mark.long
@pytest.mark.e2e
def test_the_cpu_time_of_each_node_is_measured(tmp_path: Path) -> None:
    found = costs(tmp_path, rounds=1, seconds=0.5)
    assert list(found) == list(OPERATIONS)
    for _, *nodes_us in found.values():
        assert len(nodes_us) == 3
        assert nodes_us == sorted(nodes_us, reverse=True)
        assert nodes_us[0] > 0
