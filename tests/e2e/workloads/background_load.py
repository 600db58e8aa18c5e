"""A background load that a test must not affect."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from uuid import uuid4

from ostraka.checking import Outcome
from tests.e2e.checkers.history_check import prove
from tests.e2e.harness import Cluster
from tests.e2e.workloads.load import BACKGROUND_PAUSE_S, Load

CALLERS = 4
WRITES = 8
"""The number of writes that must be acknowledged before and after the disturbance."""


@asynccontextmanager
async def undisturbed(cluster: Cluster, keep: Path) -> AsyncIterator[None]:
    """Run callers during the block. Raises AssertionError if a running node exits, a call fails or a write is lost."""
    pids = {member.name: member.pid for member in cluster if member.is_running}
    async with cluster.client() as client:
        load = Load(client, f"undisturbed {uuid4()}/", callers=CALLERS, pause_s=BACKGROUND_PAUSE_S)
        async with load:
            await load.until_written(WRITES)
            yield
            await load.until_written(WRITES)
        assert {member.name: member.pid for member in cluster if member.is_running} == pids
        failed = [operation for operation in load.history.operations() if operation.outcome is not Outcome.OK]
        assert not failed, f"{len(failed)} calls did not succeed, such as {failed[:3]}"
        await prove(load, keep / "history.jsonl")
