"""The caller on whose behalf a request runs.

The interceptor makes a client the current caller for the whole of its RPC, including the tasks that the RPC starts, and
the gateway checks every command against the current caller. A service therefore cannot forget the check. This module
defines what the gateway needs to know of a caller; `access/guard.py` implements it for clients.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import Message

from ostraka.v1.exchange_pb2 import Actor, Reply
from ostraka_server.commands.spec import CommandSpec

if TYPE_CHECKING:
    from ostraka_server.calls.call import Call


class Caller:
    """The source of a request. This base class may do everything, and its only instance is `NODE`."""

    __slots__ = ()

    @property
    def actor(self) -> Actor | None:
        """The user to record in commands that use leases, or None if there is none."""
        return None

    def admit(self, call: Call) -> Reply | None:
        """Check a valid call and count it toward the caller's limits. Return the error that rejects it, or None.

        If this sets `call.caller`, the gateway must call `ended`.
        """
        return None

    def admit_request(self, spec: CommandSpec[Any], request: Message) -> Reply | None:
        """Like `admit`, for a single operation without leases that the node will batch with those of other callers."""
        return None

    def admit_invalid(self, size_bytes: int) -> Reply | None:
        """Count an invalid command toward the caller's limits. Return an error that takes precedence, or None."""
        return None

    def recheck(self, spec: CommandSpec[Any] | None = None, request: Message | None = None) -> Reply | None:
        """Return the error if the caller is no longer authenticated or may not make the request now. Count nothing."""
        return None

    def ended(self, call: Call, reply: Reply) -> None:
        """Count the reply to an admitted call."""

    def count_response(self, response: Message) -> None:
        """Count the size of a response toward the caller's limits."""

    def standing_rejection(self) -> Reply | None:
        """Return the error that every command would get now, except those for which `may_be_exempt` is true."""
        return None

    def may_be_exempt(self, command: bytes) -> bool:
        """Return whether a serialized command might be admitted in spite of a `standing_rejection`."""
        return True

    def count_rejections(self, rejection: Reply, calls: int) -> None:
        """Record that further calls were given a `standing_rejection`."""

    async def push_back(self) -> None:
        """Wait briefly if a limit has just rejected one of the caller's requests, so that it sends fewer of them."""

    def on_lockout(self, callback: Callable[[Reply], None]) -> AbstractContextManager[None]:
        """Return a context within which `callback` is called once with the error if `recheck()` begins to fail."""
        return nullcontext()


NODE: Final = Caller()
"""Another node, or this node's own work. Its commands were checked by the node that the client called."""

_current: ContextVar[Caller] = ContextVar("caller", default=NODE)

current_caller: Final = _current.get
"""Returns the caller of the running RPC, or `NODE` outside an RPC."""

set_caller: Final = _current.set
"""Makes a caller current for the rest of the running task."""


@contextmanager
def acting_as(caller: Caller) -> Iterator[None]:
    """Make `caller` the current caller within a block."""
    token = _current.set(caller)
    try:
        yield
    finally:
        _current.reset(token)
