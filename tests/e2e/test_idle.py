from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.e2e.idle import idle

BUSY_LOOP_SHARE = 0.25
"""This share of a core indicates a busy loop on any machine.

The CPU time of a wake-up varies severalfold between machines, so the 5 % target is checked by `make soak`.
`tests/simulation/stack/test_idle_work.py` limits the number of wake-ups.
"""


@pytest.mark.e2e
def test_an_idle_cluster_uses_little_memory_and_has_no_busy_loop(tmp_path: Path) -> None:
    # A flush starts 10 s after the first write (`store.flush_interval_ms`), and pauses for up to 4 s.
    figures = asyncio.run(
        idle(tmp_path / "cluster", settle_seconds=16, window_seconds=10, core_share_max=BUSY_LOOP_SHARE)
    )
    assert figures["share of a core"]
