"""Points the environment and the application's own clients at a test cluster, and back. DESIGN.md has the rules."""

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
"""The cores that clients have between tests. Unless a fixture has used such a core, each test gets a new one."""


@contextmanager
def redirected(
    endpoints: list[str], named: Iterable[object], exempt: Callable[[], set[str]], *, is_lasting: bool = False
) -> Iterator[Reopen]:
    """Redirect the `named` clients, and the ambient ones that have none of the `exempt()` endpoints, during a block.

    `is_lasting` means that the block spans several tests.
    """
    with ExitStack() as undo:
        moved = weakref.WeakSet[aio.Client]()

        def visit(client: aio.Client) -> None:
            if not is_lasting:
                undo.callback(loop_thread.reopen, client)
            undo.enter_context(visiting(client, endpoints, _Token()))
            moved.add(client)
            if is_lasting:
                _lasting.add(core_of(client))

        def reopen() -> None:
            for client in list(moved):
                loop_thread.reopen(client)
                if core_of(client).leasing.is_closed:
                    visit(client)

        def move(client: aio.Client, unless: Iterable[str] = ()) -> None:
            core = core_of(client)
            is_spare = core in _lasting and core.caller.is_unused
            if not core.leasing.is_closed and (is_spare or {*endpoints, *unless}.isdisjoint(core.options.seeds)):
                visit(client)

        ambient.displaced.append({*LOCAL_ENDPOINTS, *environment_endpoints()} - {*endpoints, *exempt()})
        undo.callback(ambient.displaced.pop)
        for name in ("OSTRAKA_ENDPOINTS", *_CREDENTIALS):
            undo.callback(_set_variable, name, os.environ.pop(name, None))
        os.environ["OSTRAKA_ENDPOINTS"] = ",".join(endpoints)
        # A test that changes the variable again, and then creates a client, wants that client to use the new value.
        ambient.observers.append(lambda client: move(client, [*exempt(), *environment_endpoints()]))
        try:
            for client in named:
                move(unwrapped(client))
            for client in list(ambient.clients):
                move(client, exempt())
            yield reopen
        finally:
            ambient.observers.pop()


def _set_variable(name: str, text: str | None) -> None:
    os.environ.pop(name, None)
    os.environ.update({} if text is None else {name: text})


class _Token(TokenSource):
    """The token that the environment has at the moment, if any. A test can set it after the redirection has begun."""

    def __init__(self) -> None:
        super().__init__(Secret(""), Path(os.devnull))  # Only a source with a file is expected to change.

    def current(self) -> Secret:
        options = token_from_env()
        source = token_source(options.get("token"), options.get("token_file"))
        return cast(Secret, source and source.current())
