"""A node whose logical clock release 0.10 has pushed a year ahead reads the past again after its upgrade."""

import asyncio
import os
from datetime import UTC, datetime

import pytest

from ostraka._protocol.wall_times import SKEW_MS_MAX
from ostraka.errors import Compacted
from tests.e2e.harness import running

CLOCK_HOOK = """
import os, time
real = time.time_ns
time.time_ns = lambda: real() + (365 * 86_400 * 10**9 if os.path.exists({flag!r}) else 0)
"""


async def write(client, value: str) -> datetime:
    """Write to both shards, and return a time at which they had this value."""
    await client.put_many({"a": value, "z": value})
    at = datetime.now(UTC)
    await asyncio.sleep(0.005)  # Times have a resolution of 1 ms.
    return at


@pytest.mark.e2e
def test_all_times_after_the_upgrade_are_readable(release, tmp_path):
    flag = tmp_path / "clock is ahead"
    (tmp_path / "sitecustomize.py").write_text(CLOCK_HOOK.format(flag=str(flag)))
    prefix = ["env", f"PYTHONPATH={tmp_path}{os.pathsep}{release.directory}"]

    async def run():
        async with running(tmp_path / "cluster", size=1, wrapper=lambda _: prefix) as cluster:
            async with cluster.client(timeout=30) as client:
                await client.split("m")
                flag.touch()
                await client.put("a", "ahead")
                flag.unlink()
                await write(client, "before")
                await asyncio.sleep(SKEW_MS_MAX / 1000 + 1)  # A read tolerates the loss of a more recent write.
                before = datetime.now(UTC)
                with pytest.raises(Compacted, match="clock"):
                    await client.count("a", "zz", at=before)

            cluster.terminate()
            prefix.clear()
            cluster.start()
            async with cluster.client(timeout=30) as client:
                await cluster.until_ready(client)
                await client.finish_upgrade()
                for value, at in [(value, await write(client, value)) for value in "123"]:
                    assert [row.text async for row in client.range("a", "zz", at=at)] == [value, value]
                with pytest.raises(Compacted, match="clock"):
                    await client.count("a", "zz", at=before)

    asyncio.run(run())
