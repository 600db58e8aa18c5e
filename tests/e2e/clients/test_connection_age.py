"""Connections are replaced several times per second under load."""

import asyncio
from pathlib import Path

import pytest

from ostraka.checking import Outcome
from tests.e2e.checkers.history_check import prove
from tests.e2e.harness import configured
from tests.e2e.workloads.load import Load

pytestmark = [pytest.mark.e2e, pytest.mark.long]

AGE_MS = 200
SECONDS = 3.0
STREAMS_MIN = 5
"""The number of streams that a client with one stream at a time opens in that period, even on a slow machine."""


def test_no_call_fails_when_connections_reach_their_maximum_age(tmp_path: Path) -> None:
    async def load_through_short_connections() -> None:
        async with cluster.client() as client:
            await cluster.until_ready(client)
            load = Load(client, "aging/", callers=50)
            async with load:
                await load.run(SECONDS)
            failed = [each for each in load.history.operations() if each.outcome is not Outcome.OK]
            assert not failed, f"{len(failed)} calls did not succeed, such as {failed[:3]}"
            begun = [member.metric("grpc_server_started_total", 'grpc_method="Exchange"') for member in cluster]
            assert max(begun) >= STREAMS_MIN, "the streams were not replaced"
            await prove(load, tmp_path / "history.jsonl")

    with configured(tmp_path / "cluster", settings=f"[limits]\nconnection_age_ms = {AGE_MS}\n") as cluster:
        cluster.start()
        asyncio.run(load_through_short_connections())
