"""Tests `ostraka semaphore` and `ostraka queue` against a real node in memory."""

import asyncio
import json
import os

import pytest

from ostraka_cli.common.process import child
from ostraka_cli.locks import locks
from tests.cli.scripted_process import ExitsWith7


@pytest.fixture
def environments(monkeypatch):
    """The environment of each command that was started. Every command exits immediately with code 7."""
    started = []

    def start(command, environment, mask):
        started.append(environment)
        return ExitsWith7()

    monkeypatch.setattr(child, "start", start)
    return started


def hold_a_permit(shell, limit):
    permit = shell.client.semaphore("exports", limit, thread_local=False)
    assert shell.runner.run(permit.acquire())
    return permit


def test_a_semaphore_runs_the_command_only_below_its_limit(shell, environments):
    first = hold_a_permit(shell, 2)
    assert shell("semaphore exports 2 --wait 0 -- job").code == 7
    second = hold_a_permit(shell, 2)
    outcome = shell("semaphore --wait 3 exports 2 job")
    assert (outcome.code, len(environments)) == (3, 1)
    assert b"semaphore exports was not acquired within 3 s" in outcome.err
    assert first and second


def test_a_semaphore_rejects_another_limit(shell, environments):
    first = hold_a_permit(shell, 2)
    outcome = shell("semaphore exports 3 -- job")
    assert (outcome.code, environments, bool(first)) == (4, [], True)
    assert b"limit=2" in outcome.err


def test_the_variables_of_a_semaphore_name_the_lock_of_its_permit(shell, environments):
    shell("semaphore exports 2 -- job")
    name, token = (environments[0][f"OSTRAKA_LOCK_{each}"] for each in ("NAME", "TOKEN"))
    info = shell.runner.run(shell.client.lock(os.fsencode(name)).info())
    assert [past.token for past in info.past] == [int(token)]
    assert shell("put k v --fence", f"{name}:{token}").code == 4


def test_workers_receive_the_jobs_of_queue_put_in_order(shell, tmp_path):
    (tmp_path / "job").write_bytes(b"\xff\n")
    assert shell("queue size jobs") == (0, b"0\n", b"")
    assert shell("queue put jobs first") == (0, b"1\n", b"")
    assert shell("queue put jobs --json --file", str(tmp_path / "job")).out == b'{"job":2}\n'
    assert shell("queue size jobs --json").out == b'{"size":2}\n'

    async def take():
        async with shell.client.queue("jobs").take(timeout=5) as job:
            return job.id, job.value

    assert [shell.runner.run(take()) for _ in range(2)] == [(1, b"first"), (2, b"\xff\n")]


def test_a_job_is_added_only_while_the_lock_is_held(shell):
    lock = shell.client.lock("scheduler", thread_local=False)
    shell.runner.run(lock.acquire())
    assert shell(f"queue put jobs late --fence scheduler:{lock.token + 1}").code == 4
    assert shell(f"queue put jobs current --fence scheduler:{lock.token}").code == 0
    assert shell("queue size jobs").out == b"1\n"


@pytest.mark.parametrize(
    "arguments",
    [
        ("queue", "put", "jobs"),
        ("queue", "put", "", "job"),
        ("queue", "size", ""),
        ("semaphore", "exports", "--", "job"),
        ("semaphore", "exports", "0", "--", "job"),
        ("semaphore", "exports", "2"),
    ],
)
def test_invalid_arguments_are_rejected(ostraka, client, arguments):
    assert (ostraka(*arguments).code, client.calls) == (2, [])


def test_the_waiters_of_a_semaphore_are_not_listed_as_holders(shell):
    permit = hold_a_permit(shell, 1)

    async def wait():
        return asyncio.create_task(shell.client.semaphore("exports", 1, thread_local=False).acquire())

    waiter = shell.runner.run(wait())
    shell.advance(1)
    _, holder = shell("locks").out.splitlines()
    assert holder.split()[-1] == b"1"
    assert sorted(lock.get("waits", False) for lock in json.loads(shell("locks --json").out)["locks"]) == [False, True]
    assert permit and waiter.cancel()


def test_the_lines_of_many_recipes_are_read_concurrently(shell, monkeypatch):
    permits = [shell.client.semaphore(name, 1, thread_local=False) for name in "abc"]
    assert all(shell.runner.run(permit.acquire()) for permit in permits)
    all_are_reading = asyncio.Barrier(len(permits))
    waiters_of = locks._waiters_of

    async def read_together(client, recipe):
        await all_are_reading.wait()
        return await waiters_of(client, recipe)

    monkeypatch.setattr(locks, "_waiters_of", read_together)
    assert len(shell("locks").out.splitlines()) == 1 + len(permits)
