"""Points the environment and all clients at a test cluster, and back. DESIGN.md has the rules.

A client's *core* holds its connections and state, so a client is redirected by giving it another core.

Redirections nest, and each restores the previous core when it ends:

1. The redirection for the test session gives a client a *session core*, which it has between tests.
2. The redirection for one test sets that core aside, and gives the client a new one. A session core stays in place only
   if a fixture has used it and it points at the test's cluster, because it may hold a lock or wait for a job.
3. If the application closes a client that has a session core, `Reopen` gives the client another one.

A forked process inherits the redirections. A worker that `multiprocessing` starts in another way receives the innermost
one together with its target.
"""

import multiprocessing
import os
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from ostraka import aio
from ostraka._blocking.loop import link
from ostraka._blocking.wrapping import unwrapped
from ostraka._core.routing import registry
from ostraka._core.routing.endpoints import token_from_env
from ostraka._core.state.base import core_of
from ostraka._core.state.core import Core
from ostraka._core.state.visits import visiting
from ostraka._protocol.tokens import Secret
from ostraka._transport.credentials import TokenSource, token_source
from ostraka._util import process

_CREDENTIALS: Final = ("OSTRAKA_CA", "OSTRAKA_CERT", "OSTRAKA_KEY", "OSTRAKA_TOKEN", "OSTRAKA_TOKEN_FILE")
_VARIABLES: Final = ("OSTRAKA_ENDPOINTS", *_CREDENTIALS)


type Reopen = Callable[[], None]
"""Reopens the redirected clients that the application has closed, for example at its shutdown."""

_session_cores: Final = weakref.WeakSet[Core]()
"""The cores that a redirection for the session has created."""
_blocks: Final[list[_RedirectedClients | weakref.WeakSet[aio.Client]]] = []
"""The open blocks, outermost first: each redirection, and the clients that each block of `real_clients` has created."""


@contextmanager
def real_clients() -> Iterator[None]:
    """Let the clients that are created in a `with` block reach their own endpoints, until the block ends.

    Use it for a proxy, an unreachable address, or a cluster that the kit has not started. Existing clients and
    OSTRAKA_ENDPOINTS keep pointing at the test cluster. If a fixture with a wider scope yields inside the block, the
    clients that its tests create are still redirected.

    Example:
        with real_clients(), ostraka.Client("staging:7401") as staging:
            ostraka_client.put("flags/search", staging.get("flags/search").value)
    """
    created = weakref.WeakSet[aio.Client]()
    try:
        with _opened(created):
            yield
    finally:
        for client in list(created):
            _place(client)


@contextmanager
def redirected(
    endpoints: list[str], named: Iterable[object], exempt: Callable[[], set[str]], *, for_session: bool = False
) -> Iterator[Reopen]:
    """Redirect the `named` clients, and all others that do not use only the `exempt()` endpoints, during a block.

    `for_session` means that the block spans several tests.
    """
    with ExitStack() as undo:
        _redirect_environment(endpoints, undo)
        _worker_settings().setdefault("ostraka_redirection", _InWorkers())
        clients = _RedirectedClients(endpoints, exempt, undo, for_session=for_session)

        # This block ends before `undo` begins, so that it gets no new client while the others are restored.
        with _opened(clients):
            for client in named:
                clients.add(unwrapped(client), is_named=True)
            for client in list(registry.clients):
                if not any(isinstance(block, weakref.WeakSet) and client in block for block in _blocks):
                    clients.add(client)
            yield clients.reopen


@contextmanager
def _opened(block: _RedirectedClients | weakref.WeakSet[aio.Client]) -> Iterator[None]:
    registry.observers.add(_place)
    _blocks.append(block)
    try:
        yield
    finally:
        _blocks[:] = [other for other in _blocks if other is not block]


def _place(client: aio.Client) -> None:
    """Give a new client to the innermost block of `real_clients`, or else to the open redirections."""
    blocks = _blocks.copy()
    if blocks and isinstance(blocks[-1], weakref.WeakSet):
        blocks[-1].add(client)
        return

    # The client may outlive the inner redirections, so the outer ones take it first, unless it already uses a test
    # cluster. It would then lose its token.
    redirections = [block for block in blocks if isinstance(block, _RedirectedClients)]
    first = max((index for index, each in enumerate(redirections) if each.is_used_by(client)), default=0)
    for redirection in redirections[first:]:
        redirection.add(client)


class _RedirectedClients:
    """The clients that one redirection has moved to a test cluster. They return when `undo` is closed."""

    def __init__(
        self, endpoints: list[str], exempt: Callable[[], set[str]], undo: ExitStack, *, for_session: bool
    ) -> None:
        self._endpoints = endpoints
        self._exempt = exempt
        self._undo = undo
        self._for_session = for_session
        self._clients = weakref.WeakSet[aio.Client]()

    def is_used_by(self, client: aio.Client) -> bool:
        """Return whether all endpoints of a client belong to the test cluster."""
        return set(self._endpoints).issuperset(core_of(client).options.seeds)

    def add(self, client: aio.Client, *, is_named: bool = False) -> None:
        """Redirect an open client, unless it already uses the test cluster, or is exempt and not named."""
        core = core_of(client)
        if core.leasing.is_closed:
            return

        # A session core that no fixture has used is replaced whatever its endpoints are, so the test gets its own.
        if core in _session_cores and core.caller.is_unused:
            self._redirect(client)
        elif self.is_used_by(client):
            core.mark_redirected()
        elif is_named or not self._exempt().issuperset(core.options.seeds):
            self._redirect(client)

    def reopen(self) -> None:
        """Give the clients that the application has closed new cores, so that the next fixture can start it again."""
        for client in list(self._clients):
            link.reopen(client)
            if core_of(client).leasing.is_closed:
                self._redirect(client)

    def _redirect(self, client: aio.Client) -> None:
        if not self._for_session:  # The test may close the client.
            self._undo.callback(link.reopen, client)
        self._undo.enter_context(visiting(client, self._endpoints, _EnvironmentToken()))
        self._clients.add(client)
        if self._for_session:
            _session_cores.add(core_of(client))


class _InWorkers:
    """A setting that `multiprocessing` pickles when it starts a worker. Unpickling it redirects that worker.

    The environment could not carry the redirection, because a fork server keeps the one with which it has started.
    """

    def __reduce__(self) -> tuple[Callable[..., _InWorkers], tuple[Any, ...]]:
        innermost = next((block for block in reversed(_blocks) if isinstance(block, _RedirectedClients)), None)
        if innermost is None:
            return _InWorkers, ()
        variables = {name: os.environ.get(name) for name in _VARIABLES}
        return _redirect_worker, (innermost._endpoints, innermost._exempt(), variables)


def _worker_settings() -> dict[str, object]:
    """Return the settings that each new `multiprocessing.Process` copies. A worker unpickles them before its target."""
    settings: dict[str, object] = vars(multiprocessing.current_process())["_config"]
    return settings


def _redirect_worker(endpoints: list[str], exempt: set[str], variables: dict[str, str | None]) -> _InWorkers:
    """Redirect this process for the rest of its life, and return the setting for its own workers."""
    redirection = redirected(endpoints, (), lambda: exempt)
    redirection.__enter__()
    process.leaker()(redirection)  # Freeing it at exit would let a later finalizer write to the real cluster.
    for name, text in variables.items():
        _set_variable(name, text)
    return _InWorkers()


def _redirect_environment(endpoints: list[str], undo: ExitStack) -> None:
    """Set OSTRAKA_ENDPOINTS, and remove the credentials of the real cluster, until `undo` is closed."""
    for name in _VARIABLES:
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
