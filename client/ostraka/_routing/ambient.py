"""Records the clients of an application, so that the test kit can redirect them.

Such an *ambient* client was created by `from_env`, or without endpoints, or by a module that was being imported. A test
module counts only if it passed an address from OSTRAKA_ENDPOINTS or a default address. During a redirection,
a client is also ambient if the application passed an address that the redirection has replaced.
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
displaced: Final[list[set[str]]] = []
"""For each redirection that is in progress, the default addresses and those that OSTRAKA_ENDPOINTS had before."""


def announce(client: object) -> None:
    """Record a new ambient client, and let a redirection that is in progress include it."""
    clients.add(client)
    for observe in observers[-1:]:
        observe(client)


def importing_module() -> str:
    """Return the name, without its package, of the module whose import is running the caller, or "" if none is."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    name = "" if frame is None else frame.f_globals.get("__name__") or ""
    # The main module of a pytest-xdist worker is named "__channelexec__".
    return "" if name in ("__main__", "__channelexec__") else name.rpartition(".")[2]


def calling_module() -> str:
    """Return the name, without its package, of the nearest calling module that is not part of the SDK."""
    frame = inspect.currentframe()
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] == "ostraka":
        frame = frame.f_back
    return "" if frame is None else str(frame.f_globals.get("__name__")).rpartition(".")[2]


def is_test_module(name: str) -> bool:
    """Return whether a module's name follows the conventions for tests."""
    return name in ("conftest", "tests") or name.startswith("test_") or name.endswith("_test")
