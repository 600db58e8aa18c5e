"""The commands of docs/operate/recovery.md work on real clusters, and print the output that the guide shows."""

import asyncio
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from ostraka.aio import Client
from tests.e2e.commands import OSTRAKA, output
from tests.e2e.harness import configured, running
from tests.repo.sources import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.long]

GUIDE = (ROOT / "docs" / "operate" / "recovery.md").read_text().partition("\n## Recover from a lost quorum\n")[0]
"""The guide without its last section, which test_recovery.py follows."""
TIMEOUT_S = 60


def masked(line: str) -> str:
    """Remove the times and the alignment from a line of output."""
    return " ".join(re.sub(r"\d{4}-\d\d-\d\dT\S+", "TIME", line).split())


async def follow(blocks: Iterator[str], count: int, endpoints: list[str]) -> None:
    """Run the commands of the next `count` blocks. Each must print the lines that follow it in the guide."""
    for _ in range(count):
        for command, *shown in (step.strip().splitlines() for step in next(blocks).split("$ ostraka ")[1:]):
            options = (f"--endpoints={','.join(endpoints)}", f"--timeout={TIMEOUT_S}")
            printed = await asyncio.to_thread(output, OSTRAKA, *options, *shlex.split(command))
            assert set(map(masked, shown)) <= set(map(masked, printed.splitlines())), f"{command}:\n{printed}"


async def token(client: Client) -> int:
    async with client.lock("printer") as lock:
        return lock.token


def test_the_guide_undoes_a_delete_and_restores_a_lost_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    blocks = iter(re.findall(r"```console\n(.*?)```", GUIDE, flags=re.DOTALL))

    async def scenario() -> None:
        async with running(tmp_path / "old") as old, old.client(timeout=TIMEOUT_S) as client:
            await client.split("p")
            await client.put_many({"orders/17": "open", "orders/18": "open", "users/ada": "Ada"})
            await client.put("workers/7", "here", ttl=3600)
            await follow(blocks, 1, old.endpoints)  # Prepare: cut 1.
            await client.put("orders/17", "paid")
            await client.put("orders/draft", "expiring", ttl=3600)  # The query counts neither this key nor the next.
            await client.put("sessions/1", "open")
            await follow(blocks, 1, old.endpoints)  # Prepare: cut 2.
            await client.delete(prefix="orders/")
            await client.delete(prefix="sessions/")
            await follow(iter(["$ ostraka backup update shop.db"]), 1, old.endpoints)  # Cut 3 records the damage.
            await follow(blocks, 2, old.endpoints)  # Undo a bad change.
            last_token = await token(client)
            await client.put("orders/19", "after the last backup")
            # `ostraka check` waits until every replica has applied the writes, so the survivor has them.
            await follow(iter(["$ ostraka check"]), 1, old.endpoints)
            for name in ("n2", "n3"):
                old.retire(name).kill()

            with configured(tmp_path / "new", size=1) as new:
                new.start()
                await follow(blocks, 3, new.endpoints)  # Restore a lost cluster.
                async with new.client(timeout=TIMEOUT_S) as restored:
                    assert await restored.get("orders/19") is None
                    assert await token(restored) > last_token

            await follow(blocks, 1, old.endpoints)  # Save the data of a survivor.
        async with running(tmp_path / "rescued", size=1) as new, new.client(timeout=TIMEOUT_S) as rescued:
            await follow(blocks, 1, new.endpoints)
            assert (await rescued.get("orders/19")).text == "after the last backup"

    asyncio.run(scenario())
    assert list(blocks) == []
