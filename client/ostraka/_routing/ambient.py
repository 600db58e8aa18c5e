"""Records the clients that use whichever cluster the environment names, so that the test kit can redirect them.

Such an *ambient* client was created by `from_env`, or without endpoints, or by a module that was being imported and
passed an address from OSTRAKA_ENDPOINTS or a default address.
"""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable
from typing import Any, Final

clients: Final = weakref.WeakSet[Any]()
"""The ambient asyncio clients, including those inside blocking clients."""
observers: Final[list[Callable[[Any], None]]] = []
"""The last of these functions is called with each client that `announce` records."""


def announce(client: object) -> None:
    """Record a new ambient client, and let a redirection that is in progress include it."""
    clients.add(client)
    for observe in observers[-1:]:
        observe(client)


def is_importing() -> bool:
    """Return whether the caller runs as a part of the import of a module."""
    # The main module of a pytest-xdist worker is named "__channelexec__".
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    return frame is not None and frame.f_globals.get("__name__") not in ("__main__", "__channelexec__", None)
