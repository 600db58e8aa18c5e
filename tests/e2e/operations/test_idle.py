import asyncio
from pathlib import Path

import pytest

from ostraka_server.base.config import Log
from tests.e2e.scenarios.idle import idle

BUSY_LOOP_SHARE = 0.25
"""This share of a core indicates a busy loop on any machine.

The CPU time of a wake-up varies severalfold between machines, so the 5 % target is checked by `make soak`.
`tests/server/node/test_idle_work.py` limits the number of wake-ups.
"""


@pytest.mark.long
@pytest.mark.e2e
def test_an_idle_cluster_uses_little_memory_and_has_no_busy_loop(tmp_path: Path) -> None:
    settings = "[store]\nflush_interval_ms = 1000\n"  # The last flush must end before the measurement begins.

    # The bound is for the default size of a segment. A node reads its segment when it starts, and the allocator keeps
    # that buffer for reuse if it is as small as in the other tests.
    settings += f"[log]\nsegment_bytes = {Log().segment_bytes}\n"
    figures = asyncio.run(
        idle(
            tmp_path / "cluster", settle_seconds=4, window_seconds=4, core_share_max=BUSY_LOOP_SHARE, settings=settings
        )
    )
    assert figures["share of a core"]
