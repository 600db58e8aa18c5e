"""The base class of the parts of the asyncio client, and the only way for other packages to reach a client's core."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from ostraka.transport import process

if TYPE_CHECKING:
    from ostraka._client.core import Core


class HasCore(Protocol):
    """An asyncio client."""

    _core: Core


class BaseClient(process.Local):
    """Holds the core. Each part of `ostraka.aio.Client` is a subclass that adds methods, but no state."""

    def __init__(self, core: Core) -> None:
        self._core = core
        process.restart_after_fork(self)

    def _restart_in_child(self) -> None:
        if (core := self._core.after_fork()) is not self._core:
            replace_core(self, core)


def core_of(client: HasCore) -> Core:
    """Return the current core of a client. An object that outlives one call must ask again for each call."""
    return client._core


def replace_core(client: HasCore, core: Core) -> None:
    """Make a client, with its locks, leases and caches, use another core.

    The previous core keeps its state, so it can be closed or put back.
    """
    previous = client._core
    # Locks and leases reference the client's `Leasing`, so that object stays with the client and its state moves.
    previous.leasing.exchange_state(core.leasing)
    previous.leasing, core.leasing = core.leasing, previous.leasing
    previous.watching.pass_to(core.watching)
    client._core = core
