"""The asyncio client behaves the same on a loop with eager tasks, which every Textual program has."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from tests.repo.sources import ROOT
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport

COUNTING_ITERATIONS = (
    "test_a_batch_is_withdrawn_only_when_its_last_caller_is_cancelled",
    "test_a_call_ends_if_the_task_of_its_batch_is_cancelled_before_it_has_started",
    "test_the_first_call_of_a_batch_is_omitted_if_cancelled_in_the_same_iteration",
    "test_a_cancelled_call_is_withdrawn",
)
"""These tests cancel a call in a particular iteration after they have created its task, which is then too late."""


@virtual_time
async def test_calls_work_with_the_standard_factory(clock):
    cluster = NodeTransport(clock)
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with client_of(cluster, clock) as client, client.lock("door"):
        await client.put("key", "value")
        assert (await client.get("key")).value == b"value"


@pytest.mark.deep
@pytest.mark.release
def test_the_tests_of_the_client_pass_with_eager_tasks(tmp_path):
    options = ["-q", "--tier=quick", "--eager-tasks", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'inner'}"]
    options += ["-k", f"not ({' or '.join(COUNTING_ITERATIONS)})"]
    folders = [Path(__file__).parent.parent / name for name in ("aio", "core", "transport")]
    command = [sys.executable, "-m", "pytest", *options, *folders]
    result = subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
