"""Describes the work queues: the number of jobs in each state, the running jobs and the failed ones."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from ostraka._shared.recipe_keys import QUEUES
from ostraka.recipes.queue.keys import CLAIM, Entry, Keys
from ostraka.v1.common_pb2 import KeyValue
from ostraka_server.activity.records import printable
from ostraka_server.api.http.browser.folders import list_prefix
from ostraka_server.api.http.browser.reader import Reader
from ostraka_server.api.http.browser.text import Document, command_line, name_of
from ostraka_server.calls.errors import RequestFailed, invalid
from ostraka_server.commands.bounds import after_prefix
from ostraka_server.queues.census import PAGE_KEYS

PAGE_QUEUES: Final = 20
PAGE_JOBS: Final = 20
TEXT_BYTES_MAX: Final = 4000
"""The size at which the text of a claim or an error is cut off. The SDK never writes a longer error."""


class _QueueScan(NamedTuple):
    """The number of a queue's jobs in each state, and the rows of its running jobs."""

    counts: Document
    running: list[KeyValue]


class _JobPage(NamedTuple):
    """One page of jobs by their keys, and the id of the job that follows them."""

    jobs: dict[bytes, Entry]
    next_id: int | None


async def queues_document(reader: Reader, first: bytes) -> Document:
    """List one page of queues with their counts."""
    entries, following = await list_prefix(reader, QUEUES, b"/", first, PAGE_QUEUES)
    queues: list[Document] = []
    for entry in entries:
        folder = entry.key.removeprefix(QUEUES)
        if queues and reader.is_late:  # Even a late page lists one queue, so that paging makes progress.
            following = folder
            break
        name = unquote_to_bytes(folder.removesuffix(b"/"))
        if entry.is_folder and name and reader.may_read(entry.key):
            scan = await _scan(reader, Keys(name))
            queues.append(name_of(name) | scan.counts)

    return {
        "queues": queues,
        "next": None if following is None else quote(following),
        "is_restricted": not reader.may_read(QUEUES),
    }


async def queue_document(reader: Reader, endpoint: str, name: bytes, running_from: int, failed_from: int) -> Document:
    """Describe a queue, with one page each of its running and its failed jobs. The pages start at these job ids."""
    if not name:
        raise RequestFailed(invalid("the name of a queue must not be empty"))

    keys = Keys(name)
    scan = await _scan(reader, keys)
    first_running = keys.job(running_from)
    running = _first_page(keys, [row for row in scan.running if row.key >= first_running])
    first_failed = keys.failed + Entry(failed_from).encode()
    failed_rows = await reader.keys(first_failed, after_prefix(keys.failed), PAGE_JOBS + 1)
    failed = _first_page(keys, failed_rows.kvs)

    claim_keys = [key + CLAIM for key in running.jobs]
    error_keys = [keys.error(entry.id) for entry in failed.jobs.values()]
    values = await reader.values(claim_keys + error_keys)
    texts = {key: printable(value[:TEXT_BYTES_MAX]) for key, value in values.items()}

    def running_job(key: bytes, entry: Entry) -> Document:
        _, _, worker = texts.get(key + CLAIM, "").partition(" ")  # The worker follows the claim's first word.
        return _job(key, entry, worker=worker)

    def failed_job(key: bytes, entry: Entry) -> Document:
        retry = command_line(endpoint, "queue retry", name, b"%d" % entry.id)
        return _job(key, entry, error=texts.get(keys.error(entry.id), ""), retry=retry)

    commands = {
        "Retry all failed jobs": command_line(endpoint, "queue retry --all", name),
        "Delete all failed jobs": command_line(endpoint, "queue purge --state failed", name),
    }
    return {
        "name": name_of(name),
        "counts": scan.counts,
        "running": [running_job(key, entry) for key, entry in running.jobs.items()],
        "failed": [failed_job(key, entry) for key, entry in failed.jobs.items()],
        "next_running": running.next_id,
        "next_failed": failed.next_id,
        "commands": commands if failed.jobs else {},
    }


async def _scan(reader: Reader, keys: Keys) -> _QueueScan:
    """Count the jobs of a queue, and find the running ones.

    The scan for running jobs ends at the first page without one. All later keys are counted as ready jobs, and
    `is_exact` is false if there are any.
    """
    start = keys.jobs
    end = after_prefix(keys.jobs)
    ready: dict[bytes, KeyValue] = {}
    running: list[KeyValue] = []
    while True:
        page = await reader.keys(start, end, PAGE_KEYS)
        running_before = len(running)
        for row in page.kvs:
            start = row.key + b"\0"
            if not row.key.endswith(CLAIM):
                ready[row.key] = row
                continue
            job = ready.pop(row.key.removesuffix(CLAIM), None)  # A claim directly follows its job.
            if job is not None:
                running.append(job)
        if len(running) == running_before or not page.more:
            break

    unread = await reader.count(start, end) if page.more else 0
    counts: Document = {
        "ready": len(ready) + unread,
        "running": len(running),
        "delayed": await reader.count(keys.later, keys.end),
        "failed": await reader.count(keys.failed, after_prefix(keys.failed)),
        "is_exact": not page.more,
    }
    return _QueueScan(counts, running)


def _first_page(keys: Keys, rows: Iterable[KeyValue]) -> _JobPage:
    jobs: dict[bytes, Entry] = {}
    for row in rows:
        with suppress(ValueError):  # An application has written another key under the queue's prefix.
            entry = keys.entry(row.key).delivered(row.version - 1)  # Each delivery has written the job's key again.
            if len(jobs) == PAGE_JOBS:
                return _JobPage(jobs, next_id=entry.id)
            jobs[row.key] = entry
    return _JobPage(jobs, next_id=None)


def _job(key: bytes, entry: Entry, **details: object) -> Document:
    return {"id": entry.id, "key": quote(key), "deliveries": entry.deliveries, "time_ms": entry.time_ms, **details}
