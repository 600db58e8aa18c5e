"""Deletes a range of any size as a series of smaller atomic deletes, for `del --paged`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from ostraka.errors import TooLarge

if TYPE_CHECKING:
    from ostraka.aio import Client
    from ostraka.values import DeleteResult

PAGE_KEYS = 2000
"""A tenth of the largest atomic delete of small keys, so that one page delays other requests only briefly."""


async def delete_in_pages(client: Client, start: bytes, end: bytes) -> AsyncIterator[DeleteResult]:
    """Delete the keys of [start, end) in ascending order, and yield the result of each delete.

    The limit on a delete counts the values too, but only the keys are read. So a page that is too large is halved until
    it fits. Each key is visited once, so a client that recreates deleted keys cannot keep the loop running.
    """
    size, is_last = PAGE_KEYS, False
    while not is_last:
        keys = [row.key async for row in client.range(start, end, limit=PAGE_KEYS, keys_only=True)]
        is_last = len(keys) < PAGE_KEYS
        if not is_last:
            start = keys[-1] + b"\0"
        while keys:
            page = keys[:size]
            try:
                result = await client.delete(page[0], page[-1] + b"\0" if len(page) > 1 else None)
            except TooLarge:
                if len(page) == 1:
                    raise
                size = len(page) // 2
            else:
                del keys[:size]
                yield result
        size = min(2 * size, PAGE_KEYS)
