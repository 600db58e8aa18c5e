"""Loads the keys of work queues, which plain puts in the order of the file would damage.

1. The counter of job ids is never lowered, because an id must not be reused.
2. An existing job is not written again, because the version of its key counts its deliveries.
3. Jobs are written last. A worker takes a job immediately, and the load must not overwrite the handler's changes.
"""

import marshal
import re
from collections.abc import Iterable, Iterator
from dataclasses import astuple
from typing import IO, Final

from ostraka._cli.fences import Fences
from ostraka._cli.formats.reader import Record
from ostraka._protocol.recipe_keys import Family, pattern_of
from ostraka.errors import PermissionDenied
lazy from ostraka.aio import Client

_COUNTER: Final = pattern_of(Family.JOB_IDS)
_JOB_OR_CLAIM: Final = pattern_of(Family.READY_JOBS, Family.DELAYED_JOBS, Family.FAILED_JOBS)
_ID: Final = re.compile(rb"\d{1,19}")


def is_job(key: bytes) -> bool:
    """Return whether a key stores a job, in any state. Unlike a claim, such a key ends with the job's id."""
    return _JOB_OR_CLAIM.fullmatch(key) is not None and key[-1:].isdigit()


class DeferredJobs:
    """Keeps the records of jobs in a temporary file, so that the memory of a load does not grow with its input."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._count = 0

    def remove_from(self, records: Iterable[Record]) -> Iterator[Record]:
        """Keep the jobs among these records, and yield the others."""
        for record in records:
            if is_job(record.key):
                marshal.dump(astuple(record), self._file)
                self._count += 1
            else:
                yield record

    def records(self) -> Iterator[Record]:
        """Yield the jobs that were kept, in their original order."""
        self._file.seek(0)
        for _ in range(self._count):
            yield Record(*marshal.load(self._file))


async def merge_queue_record(client: Client, record: Record, fence: Fences) -> bool:
    """Merge a queue's counter or an existing job into the cluster. Return False if the record needs a put instead."""
    is_counter = _COUNTER.fullmatch(record.key) is not None and _ID.fullmatch(record.value) is not None
    if not is_counter and not is_job(record.key):
        return False

    try:
        found = await client.get(record.key)
    except PermissionDenied:  # A user who may only write can still load a file.
        return False

    if is_counter:
        return await _raise_counter(client, record, b"0" if found is None else found.value, fence)
    return found is not None and found.value == record.value


async def _raise_counter(client: Client, record: Record, current: bytes, fence: Fences) -> bool:
    """Raise a counter to at least the record's value. Return False if its `current` value is not a number."""
    if not _ID.fullmatch(current):
        return False

    # The counter is raised with an increment, because a put could undo the increment of a concurrent producer.
    missing = int(record.value) - int(current)
    if missing > 0:
        await client.increment(record.key, missing, fence=fence)
    return True
