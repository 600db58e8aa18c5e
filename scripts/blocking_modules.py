"""Lists the blocking modules that `python -m scripts.blocking` translates as a whole from their asyncio counterparts.

They do not wrap the asyncio classes, because validators and update functions must run on the caller's thread.
"""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple


class Translation(NamedTuple):
    """The differences between an asyncio module and its blocking counterpart, apart from `async` and `await`."""

    source: str
    subject: str
    omitted: Collection[str]
    """The names of the classes and methods that only asyncio needs."""
    replaced: Mapping[str, str]
    """The blocking text for each of these texts, which must occur in the source."""


RENAMED: Final = {
    "AsyncIterator": "Iterator",
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__anext__": "__next__",
    "anext": "next",
    "Scan": "Rows",
    'public("ostraka.aio': 'public("ostraka',
    "TypedScan": "TypedRows",
    "from ostraka._core.calls.scan import": "from ostraka._blocking.rows import",
    "from ostraka._aio.typed.decoding import": "from ostraka._blocking.decoding import",
    "from ostraka._aio.typed.queue import": "from ostraka._blocking.generated.typed_queue import",
    "from ostraka._aio.cache.cache import": "from ostraka._blocking.watches import",
    "from ostraka._aio.queue import": "from ostraka._blocking.queue import",
    "from ostraka._aio.transactions.transaction import": "from ostraka._blocking.transactions import",
    "from ostraka._aio.watches.watch import": "from ostraka._blocking.watches import",
}
"""The whole words that are replaced in every module."""

_AWAITS_VALUE: Final = """
        if inspect.isawaitable(value):
            value = await value
"""
_REJECTS_COROUTINE: Final = """
        if inspect.iscoroutine(value):
            value.close()
            raise TypeError("ostraka.Client cannot run an `async def` function: use ostraka.aio.Client")
"""

TRANSLATIONS: Final = {
    "_blocking/generated/typed.py": Translation(
        source="_aio/typed/client.py",
        subject="The typed client",
        omitted={"__await__"},
        replaced={
            "Value | Awaitable[Value]": "Value",
            _AWAITS_VALUE: _REJECTS_COROUTINE,
            "        await self._raw.__aenter__()\n": "",  # A blocking watch or cache has already started.
        },
    ),
    "_blocking/generated/typed_queue.py": Translation(
        source="_aio/typed/queue.py",
        subject="The typed queue",
        omitted={"PendingTypedJob"},
        replaced={
            "PendingTypedJob[Value]": "TypedJob[Value]",
            "PendingTypedJob(self._take(timeout))": "self._take(timeout)",
            "is_blocking=False": "is_blocking=True",
            "core_of(self._client)": "core_of(unwrapped(self._client))",
            "import core_of": "import core_of\nfrom ostraka._blocking.wrapping import unwrapped",
        },
    ),
}
