"""Every query of the dashboard, the rules and the runbook finds data in a busy cluster with TLS and two shards."""

import asyncio
from pathlib import Path

import pytest

from ostraka.aio import Client
from ostraka.backup.create import create_backup
from ostraka.errors import FutureRevision
from ostraka.testing._devcluster.ports import HOST
from ostraka.txn import Put
from tests.certificates import create_certs
from tests.e2e.harness import configured, until
from tests.e2e.scenarios.splits import until_shards_ready
from tests.e2e.tools.monitored import queries
from tests.e2e.tools.prometheus import Prometheus, prometheus

pytestmark = [pytest.mark.e2e, pytest.mark.long]

CALLERS = 4
KEYS = 20
SPLIT_AT = "m"
FUTURE_REVISION = 10**9
"""A revision that no shard reaches."""
SETTINGS = "\n[store]\nflush_interval_ms = 1000\n[check]\ninterval_ms = 2000\n"
SECONDS_MAX = 90.0
NO_DATA = {"panel 'Alert history'": "none fires while all is well"}
"""The queries that are expected to have no data in this test, each with the reason."""


async def call(client: Client) -> None:
    """Repeatedly perform every operation for which the dashboard has a panel."""
    while True:
        await asyncio.gather(*(client.put(f"{shard}/{key}", "") for shard in "az" for key in range(KEYS)))
        await asyncio.gather(*(client.get(f"{shard}/{key}") for shard in "az" for key in range(KEYS)))
        await client.txn(then=[Put("a/both", ""), Put("z/both", "")])
        async with client.lock("door"), client.lease() as lease:
            await client.put("a/leased", "", lease=lease)
        with pytest.raises(FutureRevision):
            await client.get("a/0", revision=FUTURE_REVISION)


async def contend(client):
    """Repeatedly hold a key for a while, so that other callers of this function wait for their turn."""
    while True:
        async with client.transaction(timeout=SECONDS_MAX) as tx:
            await tx.get("a/contended", for_update=True)
            with tx.outside():
                await client.put("a/while it is held", "")


def queries_without_data(server: Prometheus) -> list[str]:
    """Return the queries that have no data, each with its purpose."""
    expected = [(purpose, query) for purpose, query in queries() if purpose not in NO_DATA]
    assert expected
    return [f"{purpose}: {query}" for purpose, query in expected if not server.values(query)]


def test_every_query_finds_data(tmp_path: Path) -> None:
    certs = create_certs(tmp_path / "certs", "n1", "n2", "n3")
    without: list[str] = []

    async def all_have_data() -> bool:
        without[:] = await asyncio.to_thread(queries_without_data, server)
        return not without

    async def load_and_query() -> None:
        async with cluster.client() as client:
            await cluster.until_ready(client)
            await client.split(SPLIT_AT, timeout=20.0)
            await until_shards_ready(cluster, client, shards=2)
            await client.access.add_user("shop")
            await client.access.create_token("shop", ttl=3600)
            await client.set_quota("a/", 1 << 30)
            await client.queue("mail").put("waiting")
            await create_backup(client, tmp_path / "backup.db")
            await server.until_ready()
            async with asyncio.TaskGroup() as group:
                callers = [group.create_task(call(client)) for _ in range(CALLERS)]
                callers += [group.create_task(contend(client)) for _ in range(CALLERS)]
                try:
                    await until(all_have_data, "all queries have data", SECONDS_MAX)
                except AssertionError as error:
                    error.add_note("\n".join(without))
                    raise
                for caller in callers:
                    caller.cancel()

    with configured(tmp_path / "cluster", settings=SETTINGS, certs=certs) as cluster:
        cluster.start()
        targets = [f"{HOST}:{member.node.http_port}" for member in cluster]
        with prometheus(tmp_path / "prometheus", targets, cluster.ca) as server:
            asyncio.run(load_and_query())
