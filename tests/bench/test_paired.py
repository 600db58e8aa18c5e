from __future__ import annotations

from pathlib import Path

import pytest

from bench import clusters
from bench.paired import cost
from bench.trial import Trial


@pytest.mark.long
@pytest.mark.e2e
def test_the_cpu_time_of_the_nodes_is_measured(tmp_path: Path) -> None:
    with clusters.temporary(parent=tmp_path) as cluster:
        assert cost(Trial("put", 500, 0.5), cluster)["nodes us"] > 0
