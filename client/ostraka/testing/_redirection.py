"""Points the environment and the application's own clients at a test cluster, and back. DESIGN.md has the rules."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, TypeVar, cast

from ostraka import aio
from ostraka._routing import ambient
from ostraka._routing.endpoints import environment_endpoints, token_from_env
from ostraka._shared.background import Background
from ostraka._shared.tokens import Secret
from ostraka.transport import process
from ostraka.transport.credentials import TokenSource, WithToken, token_source
from ostraka.transport.grpc import GrpcTransport

Copied = TypeVar("Copied")

_CREDENTIALS: Final = ("OSTRAKA_CA", "OSTRAKA_CERT", "OSTRAKA_KEY", "OSTRAKA_TOKEN", "OSTRAKA_TOKEN_FILE")

_closing: Final = Background()


@contextmanager
def redirected(endpoints: list[str], named: Iterable[aio.Client], exempt: Callable[[], set[str]]) -> Iterator[None]:
    """Redirect the `named` clients, and the ambient ones that have none of the `exempt()` endpoints, during a block."""
    with ExitStack() as undo:

        def move(client: aio.Client, unless: Iterable[str] = ()) -> None:
            if not client._leasing.is_closed and {*endpoints, *unless}.isdisjoint(client._caller.router.nodes.seeds):
                undo.enter_context(_moved(client, endpoints))

        for name in ("OSTRAKA_ENDPOINTS", *_CREDENTIALS):
            undo.callback(_set_variable, name, os.environ.pop(name, None))
        os.environ["OSTRAKA_ENDPOINTS"] = ",".join(endpoints)
        # A test that changes the variable again, and then creates a client, wants that client to use the new value.
        ambient.observers.append(lambda client: move(client, [*exempt(), *environment_endpoints()]))
        try:
            for client in named:
                move(client)
            for client in list(ambient.clients):
                move(client, exempt())
            yield
        finally:
            ambient.observers.pop()


def _set_variable(name: str, text: str | None) -> None:
    os.environ.pop(name, None)
    os.environ.update({} if text is None else {name: text})


@contextmanager
def _moved(client: aio.Client, endpoints: list[str]) -> Iterator[None]:
    """Set a client's state aside, and give it a new one for these endpoints until the block ends."""
    pid, home, grpc = os.getpid(), _copy(client), GrpcTransport()
    home._leasing = _copy(leasing := client._leasing)
    client._name = ", ".join(endpoints)
    client._new_caller = partial(client._new_caller, seeds=endpoints, weights={}, transport=WithToken(grpc, _Token()))
    client._start(client._clock, client._timeout)
    leasing._start(client._caller, client._batcher)
    home._watching.successor = client._watching
    try:
        with ExitStack() as stack:
            for subscription in list(home._watching.subscriptions):
                stack.enter_context(subscription._following(client._watching))
            yield
    finally:
        if os.getpid() == pid:
            visit = _copy(client)
            visit._leasing = _copy(leasing)
            home._watching.successor, visit._watching.successor = None, home._watching
            try:
                _close(visit, grpc)  # This comes first, so that an `on_lost` callback cannot write to the real cluster.
            finally:
                vars(leasing).update(vars(home._leasing))
                vars(client).update(vars(home), _leasing=leasing)


def _copy(original: Copied) -> Copied:
    """Return a shallow copy. The classes of a client reject `copy.copy`."""
    copy = object.__new__(type(original))
    vars(copy).update(vars(original))
    return copy


def _close(client: aio.Client, grpc: GrpcTransport) -> None:
    """Close a client on its own event loop, or only its sockets if that loop cannot run any more."""
    loop, current = client._caller._loop, asyncio._get_running_loop()
    if loop is None:
        client._caller.close_unused()
    elif loop is current:
        _closing.start(client.close())
    elif loop.is_running():
        asyncio.run_coroutine_threadsafe(client.close(), loop).result()
    elif current is None and not loop.is_closed():
        loop.run_until_complete(client.close())
    else:
        client._caller.close_unused()
        process.retain(client, *grpc._open)  # Their finalizers would warn about the loop's unfinished work.
        for link in grpc._open:
            link._socket.close()


class _Token(TokenSource):
    """The token that the environment has at the moment, if any. A test can set it after the redirection has begun."""

    def __init__(self) -> None:
        super().__init__(Secret(""), Path(os.devnull))  # Only a source with a file is expected to change.

    def current(self) -> Secret:
        options = token_from_env()
        source = token_source(options.get("token"), options.get("token_file"))
        return cast(Secret, source and source.current())
