"""A backup of three real nodes is restored into one node and into five, through a file and through a pipe."""

import asyncio
import json
import re
import shlex
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ostraka.errors import Compacted
from tests.e2e.commands import OSTRAKA, output
from tests.e2e.harness import Cluster, running
from tests.e2e.operations.backup_contents import TTL_S, contents, fill
from tests.repo.sources import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.long]

KEYS = 3000
TIMEOUT_S = 60
DOCUMENTED_QUERIES = re.findall(
    r"```sql\n(.*?)```", (ROOT / "docs" / "reference" / "backup-format.md").read_text(), re.DOTALL
)


def ostraka(cluster: Cluster) -> str:
    """Return the beginning of a shell command for this cluster."""
    return f"{shlex.quote(OSTRAKA)} --endpoints={','.join(cluster.endpoints)} --timeout={TIMEOUT_S} --json"


async def shell(command: str) -> str:
    return await asyncio.to_thread(output, "bash", "-euo", "pipefail", "-c", command)


def test_restored_clusters_have_the_same_keys_and_leases(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    async def scenario() -> None:
        async with running(tmp_path / "source") as source, source.client(timeout=TIMEOUT_S) as client:
            await client.split("002/")
            await fill(client, KEYS)
            first = await contents(client)
            first_cut = json.loads(await shell(f"{ostraka(source)} backup create shop.db"))
            await client.delete(prefix="001/")
            await client.put_many({b"\x00\xff": b"\x00", "000/00000000": "changed", "zebra": ""})
            latest, position = await contents(client), await client.position()
            await shell(f"{ostraka(source)} backup update shop.db")
            assert DOCUMENTED_QUERIES
            with closing(sqlite3.connect("file:shop.db?mode=ro", uri=True)) as backup:
                for queries in DOCUMENTED_QUERIES:
                    backup.executescript(queries)

            async with running(tmp_path / "five", size=5) as target, target.client(timeout=TIMEOUT_S) as restored:
                await shell(f"{ostraka(source)} backup create - | {ostraka(target)} restore -")
                assert await contents(restored) == latest != first
                assert all(0 < lease.remaining_ms <= TTL_S * 1000 for lease in await restored.leases())
                with pytest.raises(Compacted):
                    await restored.get("zebra", revision=position)

        async with running(tmp_path / "one", size=1) as target, target.client(timeout=TIMEOUT_S) as restored:
            await shell(f"{ostraka(target)} restore shop.db --at {first_cut['time']}")
            assert await contents(restored) == first

            # The lease with ten keys spans both shards, and takes all of its keys with it.
            (shared,) = (lease.lease for lease in await restored.leases() if lease.key_count == 10)
            await shell(f"{ostraka(target)} lease revoke {shared}")
            assert await restored.count() == KEYS - 10

    asyncio.run(scenario())
