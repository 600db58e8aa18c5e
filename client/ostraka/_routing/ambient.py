"""Records the clients of an application, so that the test kit can redirect them.

An application usually creates its client at the top of a module, where a test cannot pass it another address. The test
kit therefore points such *ambient* clients at its own cluster for a while, which is a *redirection*.

`endpoints.py` treats a client as ambient in these cases:

- It was created by `from_env`, or without endpoints.
- It was created while a module was being imported. If that is a test module, the client must also have an address from
  OSTRAKA_ENDPOINTS or a default address.
- During a redirection, the application has passed it an address that the redirection has replaced.
"""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from itertools import takewhile
from types import FrameType
from typing import Any, Final

_MAIN_MODULES: Final = ("__main__", "__channelexec__")
"""The names of a program's main module, which is not imported. The second is that of a pytest-xdist worker."""

clients: Final = weakref.WeakSet[Any]()
"""The ambient asyncio clients, including those inside blocking clients."""
_observers: Final[list[Callable[[Any], None]]] = []
"""For each redirection that is in progress, the function that redirects a new client. The innermost one is last."""
displaced: Final[list[set[str]]] = []
"""For each redirection that is in progress, the default addresses and those that OSTRAKA_ENDPOINTS had before."""
_test_addresses: Final[list[set[str]]] = []
"""For each redirection that is in progress, the addresses that it has put into OSTRAKA_ENDPOINTS."""


@contextmanager
def displacing(addresses: set[str], replacements: set[str]) -> Iterator[None]:
    """During a block, treat a client that the application creates for one of the `addresses` as ambient."""
    displaced.append(addresses)
    _test_addresses.append(replacements)
    try:
        yield
    finally:
        displaced.pop()
        _test_addresses.pop()


def follows_redirection(seeds: Collection[str]) -> bool:
    """Return whether the caller is creating a client for the cluster of a redirection, and is not the test kit.

    The kit's own clients are left out, so that a test can check a fallback file with them.
    """
    if all(addresses.isdisjoint(seeds) for addresses in _test_addresses):
        return False
    modules = (str(frame.f_globals.get("__name__")) for frame in _stack())
    return not any(module.startswith("ostraka.testing.") for module in takewhile(_is_in_sdk, modules))


@contextmanager
def observing(on_new_client: Callable[[Any], None]) -> Iterator[None]:
    """During a block, pass each new ambient client to a function. A nested block takes precedence."""
    _observers.append(on_new_client)
    try:
        yield
    finally:
        _observers.pop()


def announce(client: object) -> None:
    """Record a new ambient client, and let a redirection that is in progress include it."""
    clients.add(client)
    if _observers:
        innermost = _observers[-1]
        innermost(client)


def importing_module() -> str:
    """Return the name, without its package, of the module whose import is running the caller, or "" if none is."""
    for frame in _stack():
        is_top_level = frame.f_code.co_name == "<module>"
        if is_top_level:
            module = frame.f_globals.get("__name__") or ""
            return "" if module in _MAIN_MODULES else _without_package(module)
    return ""


def calling_module() -> str:
    """Return the name, without its package, of the nearest calling module that is not part of the SDK."""
    for frame in _stack():
        module = str(frame.f_globals.get("__name__"))
        if not _is_in_sdk(module):
            return _without_package(module)
    return ""


def is_test_module(name: str) -> bool:
    """Return whether a module's name follows the conventions for tests."""
    return name in ("conftest", "tests") or name.startswith("test_") or name.endswith("_test")


def _stack() -> Iterator[FrameType]:
    """Yield the frames of the current call stack, beginning with the caller's."""
    frame = inspect.currentframe()
    frame = None if frame is None else frame.f_back
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_in_sdk(module: str) -> bool:
    return module == "ostraka" or module.startswith("ostraka.")


def _without_package(module: str) -> str:
    _, _, name = module.rpartition(".")
    return name
