"""Records the clients of a process, so that the test kit can redirect them, and `ostraka work` can close them."""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

clients: Final = weakref.WeakSet[Any]()
"""The asyncio clients, including those inside blocking clients."""
observers: Final[set[Callable[[Any], None]]] = set()
"""The functions that are called with each new client."""

_is_recording: Final = ContextVar("ostraka_is_recording_clients", default=True)


def record(client: object) -> None:
    """Record a new client."""
    if _is_recording.get():
        clients.add(client)
        for observer in observers.copy():
            observer(client)


@contextmanager
def unrecorded() -> Iterator[None]:
    """Leave out the clients that this thread creates during a block. The test kit creates its own clients in one."""
    token = _is_recording.set(False)
    try:
        yield
    finally:
        _is_recording.reset(token)
