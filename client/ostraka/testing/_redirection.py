"""Points the environment and the application's own clients at a test cluster, and back. DESIGN.md has the rules.

A client's *core* holds its connections and state, so a client is redirected by giving it another core. *Ambient*
clients, such as those that took their endpoints from the environment, are redirected without being named.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, cast

from ostraka import aio
from ostraka._blocking import loop_thread
from ostraka._blocking.wrapping import unwrapped
from ostraka._client.base import core_of
from ostraka._client.core import Core
from ostraka._client.visits import visiting
from ostraka._routing import ambient
from ostraka._routing.endpoints import LOCAL_ENDPOINTS, environment_endpoints, token_from_env
from ostraka._shared.tokens import Secret
from ostraka.transport.credentials import TokenSource, token_source

_CREDENTIALS: Final = ("OSTRAKA_CA", "OSTRAKA_CERT", "OSTRAKA_KEY", "OSTRAKA_TOKEN", "OSTRAKA_TOKEN_FILE")


Reopen = Callable[[], None]
"""Makes the redirected clients usable again that the application has closed, as it does at its shutdown."""

_lasting: Final = weakref.WeakSet[Core]()
"""The cores that clients have between tests. Unless a fixture has used such a core, each test gets a new one.

A core that a fixture has used is kept, because the application may hold a lock or wait for a job with it.
"""


@contextmanager
def redirected(
    endpoints: list[str], named: Iterable[object], exempt: Callable[[], set[str]], *, is_lasting: bool = False
) -> Iterator[Reopen]:
    """Redirect the `named` clients, and the ambient ones that have none of the `exempt()` endpoints, during a block.

    `is_lasting` means that the block spans several tests.
    """
    with ExitStack() as undo:
        # The addresses that the application would otherwise use must be recorded before the environment changes.
        usual_endpoints = {*LOCAL_ENDPOINTS, *environment_endpoints()}
        test_endpoints = {*endpoints, *exempt()}
        ambient.displaced.append(usual_endpoints - test_endpoints)
        undo.callback(ambient.displaced.pop)

        for name in ("OSTRAKA_ENDPOINTS", *_CREDENTIALS):
            previous = os.environ.pop(name, None)
            undo.callback(_set_variable, name, previous)
        os.environ["OSTRAKA_ENDPOINTS"] = ",".join(endpoints)

        # A test that changes the variable again, and then creates a client, wants that client to use the new value.
        visitors = _Visitors(endpoints, undo, is_lasting=is_lasting)
        ambient.observers.append(lambda client: visitors.add(client, unless=[*exempt(), *environment_endpoints()]))
        try:
            for client in named:
                visitors.add(unwrapped(client))
            for client in list(ambient.clients):
                visitors.add(client, unless=exempt())
            yield visitors.reopen
        finally:
            ambient.observers.pop()


class _Visitors:
    """The clients that one redirection has moved to a test cluster. They return when `undo` is closed."""

    def __init__(self, endpoints: list[str], undo: ExitStack, *, is_lasting: bool) -> None:
        self._endpoints = endpoints
        self._undo = undo
        self._is_lasting = is_lasting
        self._clients = weakref.WeakSet[aio.Client]()

    def add(self, client: aio.Client, unless: Iterable[str] = ()) -> None:
        """Redirect an open client, unless it already uses the test cluster or one of the endpoints `unless`."""
        core = core_of(client)
        if core.leasing.is_closed:
            return

        # A lasting core that no fixture has used is replaced whatever its endpoints are, so the test gets its own.
        is_spare = core in _lasting and core.caller.is_unused
        is_elsewhere = {*self._endpoints, *unless}.isdisjoint(core.options.seeds)
        if is_spare or is_elsewhere:
            self._visit(client)

    def reopen(self) -> None:
        """Give the clients that the application has closed new cores, so that the next fixture can start it again."""
        for client in list(self._clients):
            loop_thread.reopen(client)
            if core_of(client).leasing.is_closed:
                self._visit(client)

    def _visit(self, client: aio.Client) -> None:
        if not self._is_lasting:  # The test may close the client.
            self._undo.callback(loop_thread.reopen, client)
        self._undo.enter_context(visiting(client, self._endpoints, _Token()))
        self._clients.add(client)
        if self._is_lasting:
            _lasting.add(core_of(client))


def _set_variable(name: str, text: str | None) -> None:
    if text is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = text


class _Token(TokenSource):
    """The token that the environment has at the moment, if any. A test can set it after the redirection has begun."""

    def __init__(self) -> None:
        super().__init__(Secret(""), Path(os.devnull))  # Only a source with a file is expected to change.

    def current(self) -> Secret:
        options = token_from_env()
        source = token_source(options.get("token"), options.get("token_file"))
        token = None if source is None else source.current()
        return cast(Secret, token)  # Unlike other sources, this one returns None if there is no token.
