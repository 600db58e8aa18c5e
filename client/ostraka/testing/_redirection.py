"""Points the environment and the application's own clients at a test cluster, and back. DESIGN.md has the rules.

A client's *core* holds its connections and state, so a client is redirected by giving it another core. *Ambient*
clients, such as those that took their endpoints from the environment, are redirected without being named.

Redirections nest, and each restores the previous core when it ends:

1. The redirection for the test session gives a client a *session core*, which it has between tests.
2. The redirection for one test sets that core aside, and gives the client a new one. A session core stays in place only
   if a fixture has used it and it points at the test's cluster, because it may hold a lock or wait for a job.
3. If the application closes a client that has a session core, `Reopen` gives the client another one.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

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
"""Reopens the redirected clients that the application has closed, for example at its shutdown."""

_session_cores: Final = weakref.WeakSet[Core]()
"""The cores that a redirection for the session has created."""


@contextmanager
def redirected(
    endpoints: list[str], named: Iterable[object], exempt: Callable[[], set[str]], *, for_session: bool = False
) -> Iterator[Reopen]:
    """Redirect the `named` clients, and the ambient ones that have none of the `exempt()` endpoints, during a block.

    `for_session` means that the block spans several tests.
    """
    with ExitStack() as undo:
        # The addresses that the application would otherwise use must be recorded before the environment changes.
        usual_endpoints = {*LOCAL_ENDPOINTS, *environment_endpoints()}
        test_endpoints = {*endpoints, *exempt()}
        undo.enter_context(ambient.displacing(usual_endpoints - test_endpoints, replacements=set(endpoints)))
        _redirect_environment(endpoints, undo)
        clients = _RedirectedClients(endpoints, undo, for_session=for_session)

        def add_new_client(client: aio.Client) -> None:
            # A test that changes OSTRAKA_ENDPOINTS again, and then creates a client, wants it to use the new value.
            clients.add(client, unless=[*exempt(), *environment_endpoints()])

        # This block ends before `undo` begins, so that no new client is redirected while the others are restored.
        with ambient.observing(add_new_client):
            for client in named:
                clients.add(unwrapped(client))
            for client in list(ambient.clients):
                clients.add(client, unless=exempt())
            yield clients.reopen


class _RedirectedClients:
    """The clients that one redirection has moved to a test cluster. They return when `undo` is closed."""

    def __init__(self, endpoints: list[str], undo: ExitStack, *, for_session: bool) -> None:
        self._endpoints = endpoints
        self._undo = undo
        self._for_session = for_session
        self._clients = weakref.WeakSet[aio.Client]()

    def add(self, client: aio.Client, unless: Iterable[str] = ()) -> None:
        """Redirect an open client, unless it already uses the test cluster or one of the endpoints `unless`."""
        core = core_of(client)
        if core.leasing.is_closed:
            return

        # A session core that no fixture has used is replaced whatever its endpoints are, so the test gets its own.
        is_unused_session_core = core in _session_cores and core.caller.is_unused
        is_elsewhere = {*self._endpoints, *unless}.isdisjoint(core.options.seeds)
        if is_unused_session_core or is_elsewhere:
            self._redirect(client)
        elif not set(self._endpoints).isdisjoint(core.options.seeds):  # The environment has redirected the client.
            core.mark_redirected()

    def reopen(self) -> None:
        """Give the clients that the application has closed new cores, so that the next fixture can start it again."""
        for client in list(self._clients):
            loop_thread.reopen(client)
            if core_of(client).leasing.is_closed:
                self._redirect(client)

    def _redirect(self, client: aio.Client) -> None:
        if not self._for_session:  # The test may close the client.
            self._undo.callback(loop_thread.reopen, client)
        self._undo.enter_context(visiting(client, self._endpoints, _EnvironmentToken()))
        self._clients.add(client)
        if self._for_session:
            _session_cores.add(core_of(client))


def _redirect_environment(endpoints: list[str], undo: ExitStack) -> None:
    """Set OSTRAKA_ENDPOINTS, and remove the credentials of the real cluster, until `undo` is closed."""
    for name in ("OSTRAKA_ENDPOINTS", *_CREDENTIALS):
        previous = os.environ.pop(name, None)
        undo.callback(_set_variable, name, previous)
    os.environ["OSTRAKA_ENDPOINTS"] = ",".join(endpoints)


def _set_variable(name: str, text: str | None) -> None:
    if text is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = text


class _EnvironmentToken(TokenSource):
    """The token that the environment has at the moment, if any. A test can set it after the redirection has begun."""

    def __init__(self) -> None:
        super().__init__(token=None)
        self.can_change = True

    def current(self) -> Secret | None:
        options = token_from_env()
        source = token_source(options.get("token"), options.get("token_file"))
        return None if source is None else source.current()
