"""Deletes a range of any size in pages, for `delete(atomic=False)` and `ostraka del --paged`.

1. Each page is an atomic delete of a range that has just been read. Only one is in flight, so another request to the
   shard waits for at most one page.
2. The pages ascend, and each key is visited once. A client that recreates deleted keys cannot prolong the call.
3. The limit of a delete depends on the length of the keys. A page that exceeds it is halved until it fits.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from ostraka._core.calls.scan import Scan
from ostraka._protocol.key_ranges import next_key
from ostraka._protocol.values import DeleteResult
from ostraka.errors import TooLarge

PAGE_KEYS: Final = 1000
"""The number of keys that one request deletes. It does not grow with the round trip, because it blocks the shard."""


async def delete_in_pages(
    scan: Callable[..., Scan],
    delete: Callable[..., Awaitable[DeleteResult]],
    start: bytes,
    end: bytes,
    on_page: Callable[[int], object],
) -> DeleteResult:
    """Delete the keys of [start, end), and return their number with the revision of the last page.

    `scan` and `delete` are the client's `range` and `delete`, with the caller's options. `on_page` receives the number
    of keys that each page has deleted.
    """
    total = DeleteResult(revision=0, deleted=0)
    size = PAGE_KEYS
    is_last = False
    while not is_last:
        keys = [row.key async for row in scan(start, end, limit=PAGE_KEYS, keys_only=True)]
        if keys:
            start = next_key(keys[-1])
        is_last = len(keys) < PAGE_KEYS or start == end

        while keys:
            page = keys[:size]
            page_end = next_key(page[-1]) if len(page) > 1 else None  # A single key needs no range.
            try:
                result = await delete(page[0], end=page_end)
            except TooLarge:
                if len(page) == 1:
                    raise
                size = len(page) // 2
            else:
                del keys[:size]
                total = DeleteResult(result.revision, total.deleted + result.deleted)
                on_page(result.deleted)

        # The next keys may be smaller, so a size that was halved grows again.
        size = min(2 * size, PAGE_KEYS)
    return total
