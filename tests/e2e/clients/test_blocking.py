"""A blocking client with one thread, whose calls do their own I/O, against real nodes."""

import asyncio
import itertools
import threading
import time
from pathlib import Path

import pytest

from ostraka import Client
from ostraka.checking import History, check_linearizable
from tests.e2e.harness import Cluster, configured
from tests.e2e.member import Member

ROUNDS = 100
"""The number of puts and gets before the kill, and again after it."""


async def leader_of(cluster: Cluster) -> Member:
    async with cluster.client() as client:
        await cluster.until_ready(client)
        return await cluster.leader(client)


@pytest.mark.long
@pytest.mark.e2e
def test_the_calls_of_one_thread_are_linearizable_when_the_leader_is_killed(tmp_path: Path) -> None:
    history, numbers = History(time.perf_counter), itertools.count(1)

    def put_and_get(client: Client) -> None:
        value = b"%d" % (number := next(numbers))
        with history.put(0, b"key", value) as call:
            call.ok(revision=client.put("key", value).revision)
        with history.get(0, b"key") as call:
            found = client.get("key")
            assert found is not None
            call.ok(value=found.value, revision=found.mod_revision)
        assert found.version == number, "a put was lost or applied twice"

    with configured(tmp_path / "cluster") as cluster:
        cluster.start()
        killer = threading.Thread(target=asyncio.run(leader_of(cluster)).kill)
        with Client(cluster.endpoints, timeout=60) as client:
            for _ in range(ROUNDS):
                put_and_get(client)
            killer.start()
            while killer.is_alive():
                put_and_get(client)
            for _ in range(ROUNDS):
                put_and_get(client)
    result = check_linearizable(history.operations())
    assert result.ok, str(result)
