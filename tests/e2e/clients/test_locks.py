"""Locks between real processes: suspended holders, killed leaders and a typical user program."""

import asyncio
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ostraka._aio.locks.lock import Lock
from ostraka.aio import Client
from ostraka.errors import Fenced
from tests.e2e.harness import Cluster, running, until
from tests.e2e.member import KILL_WITH_PARENT, environment

pytestmark = pytest.mark.e2e

PROGRAM = """
import ostraka

client = ostraka.Client(host='localhost', port={port})
with client.lock('my_lock', timeout=5) as lock:
    if lock:
        print('in')
    else:
        print('not acquired')
"""

HOLDER = """
import ostraka

client = ostraka.Client(host='localhost', port={port})
lock = client.lock('door', timeout=1)
lock.acquire()
fence = lock.fence
print('holds', flush=True)
input()
for each in (lock, fence):
    try:
        client.put('room', 'mine', fence=each)
    except ostraka.OstrakaError as refusal:
        print(type(refusal).__name__, flush=True)
"""
"""Waits for a line of input, and then writes twice: fenced by the lock, which can detect its loss, and by the bare
token.
"""

WAITERS = 6
KILLS = 3


def start(cluster: Cluster, program: str) -> subprocess.Popen[str]:
    """Start a Python program that is killed when this process exits."""
    port = cluster.endpoints[0].rpartition(":")[2]
    command = [*KILL_WITH_PARENT, sys.executable, "-c", program.format(port=port)]
    return subprocess.Popen(
        command, env=environment(), text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )


def output(process: subprocess.Popen[str], stdin: str = "") -> str:
    printed, _ = process.communicate(stdin, timeout=30)
    return printed


async def until_waiting(lock: Lock, count: int) -> None:
    async def waiting() -> bool:
        info = await lock.info()
        return info.HasField("holder") and info.waiter_count == count

    await until(waiting, f"a holder and {count} waiters")


def test_the_program_gets_a_free_lock_and_waits_for_one_that_is_held(cluster: Cluster) -> None:
    async def held_elsewhere() -> str:
        async with cluster.client() as client:
            async with client.lock("my_lock") as lock:
                program = start(cluster, PROGRAM)
                await until_waiting(lock, 1)
                assert program.poll() is None
            return await asyncio.to_thread(output, program)

    assert output(start(cluster, PROGRAM)) == "in\n"
    assert asyncio.run(held_elsewhere()) == "in\n"


def test_a_holder_that_was_suspended_past_its_timeout_is_fenced(cluster: Cluster) -> None:
    async def scenario() -> None:
        async with cluster.client() as client:
            stopped = start(cluster, HOLDER)
            assert stopped.stdout is not None
            assert await asyncio.to_thread(stopped.stdout.readline) == "holds\n"
            stopped.send_signal(signal.SIGSTOP)
            async with client.lock("door") as lock:
                await client.put("room", "theirs", fence=lock)
                stopped.send_signal(signal.SIGCONT)
                printed = await asyncio.to_thread(output, stopped, "\n")
                logged = "lock 'door' was lost and is no longer renewed"
                assert printed.replace(logged, "").split() == [Fenced.__name__] * 2
                found = await client.get("room")
                assert found is not None and found.value == b"theirs"

    asyncio.run(scenario())


@pytest.mark.long
def test_waiters_are_served_in_order_through_kills_of_the_leader(tmp_path: Path) -> None:
    async def scenario() -> None:
        served: list[int] = []
        may_leave = asyncio.Semaphore(0)

        async def wait_and_hold(client: Client, number: int) -> None:
            async with client.lock("door", timeout=30) as lock:
                served.append(number)
                await client.put("served", str(number), fence=lock)
                await may_leave.acquire()

        async with running(tmp_path / "cluster") as cluster, cluster.client(timeout=20.0) as client:
            waiters = []
            for number in range(WAITERS):
                waiters.append(asyncio.create_task(wait_and_hold(client, number)))
                await until_waiting(client.lock("door"), number)
            for kills in range(1, KILLS + 1):
                leader = await cluster.leader(client)
                leader.kill()
                may_leave.release()

                async def passed_on(count: int = kills + 1) -> bool:
                    return len(served) == count

                await until(passed_on, "the next one has the lock")
                leader.start()
                await cluster.until_ready(client)
            for _ in waiters:
                may_leave.release()
            await asyncio.gather(*waiters)
            assert served == list(range(WAITERS))

    asyncio.run(scenario())
