"""The HTTP port: metrics, probes, and the documents that the status page and the data browser request."""

import asyncio
import time

from bench.survey.catalog import CONSTANT, ETCD, LINEAR, row
from bench.survey.side import VALUE, Side, fetch


def _get(side: Side, path: str, repetitions: int = 10) -> None:
    address = side.nodes.addresses("http")[0]
    with side.reading():
        for _ in range(repetitions):
            fetch(address, path)


@row(3000, CONSTANT, ETCD)
def metrics(side: Side, keys: int) -> None:
    side.fill(side.items(keys))
    _get(side, "/metrics", 20)


@row(3000, CONSTANT, ETCD)
def readiness(side: Side, keys: int) -> None:
    side.fill(side.items(keys))
    _get(side, side.nodes.readiness_path, 50)


@row(3000, CONSTANT, new_cluster=True)
def metrics_with_a_backlog(side: Side, jobs: int) -> None:
    side.queue(jobs)
    with side.reading():
        for _ in range(10):
            for address in side.nodes.addresses("http"):
                fetch(address, "/metrics")
            time.sleep(0.2)  # The nodes count jobs in the background.


@row(3000, CONSTANT)
def folder_of_keys(side: Side, keys: int) -> None:
    side.fill(side.items(keys))
    _get(side, f"/data/folder.json?prefix={side.name}/")


@row(100, CONSTANT)
def folder_of_folders(side: Side, folders: int) -> None:
    side.fill([(b"%b/%d" % (folder, number), VALUE) for folder in side.keys(folders) for number in range(5)])
    _get(side, f"/data/folder.json?prefix={side.name}/")


@row(30, CONSTANT)
def key_with_history(side: Side, versions: int) -> None:
    for _ in range(versions):
        side.put(side.prefix)
    _get(side, f"/data/key.json?key={side.name}/")


@row(3000, LINEAR)
def queue(side: Side, jobs: int) -> None:
    side.queue(jobs)
    _get(side, f"/data/queue.json?queue={side.name}")


async def _get_next_to_locks(side: Side, count: int, path: str) -> None:
    locks = [side.aio.lock(name, timeout=600, thread_local=False) for name in side.keys(count)]
    await asyncio.gather(*(lock.acquire() for lock in locks))
    try:
        _get(side, path)
    finally:
        await asyncio.gather(*(lock.release() for lock in locks))


@row(200, LINEAR)
async def status_next_to_locks(side: Side, count: int) -> None:
    await _get_next_to_locks(side, count, "/status.json")


@row(300, CONSTANT)
async def locks(side: Side, count: int) -> None:
    await _get_next_to_locks(side, count, "/locks/list.json")


@row(200, LINEAR)
async def search_for_a_lock(side: Side, count: int) -> None:
    await _get_next_to_locks(side, count, "/locks/list.json?search=absent")
