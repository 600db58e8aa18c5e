"""Moves a client to another cluster for a limited time. The test kit redirects an application's clients with this."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Final

from ostraka._client.base import HasCore, core_of, replace_core
from ostraka._client.core import Core
from ostraka._shared.background import Background
from ostraka.transport import process
from ostraka.transport.credentials import TokenSource, WithToken
from ostraka.transport.grpc import GrpcTransport

_closing: Final = Background()


@contextmanager
def visiting(client: HasCore, endpoints: list[str], token: TokenSource) -> Iterator[None]:
    """Set a client's core aside, and give it a new one for these endpoints until the block ends."""
    pid, home, grpc = os.getpid(), core_of(client), GrpcTransport()
    reads = replace(home.options.reads, weights={})
    visit = Core(replace(home.options, seeds=endpoints, reads=reads, transport=WithToken(grpc, token)))
    replace_core(client, visit)
    try:
        with ExitStack() as stack:
            for subscription in list(home.watching.subscriptions):
                stack.enter_context(subscription._following(visit.watching))
            yield
    finally:
        if os.getpid() == pid:
            visit.watching.pass_to(home.watching)  # The caches must not end with the visit.
            try:
                _close(visit, grpc)  # This comes first, so that an `on_lost` callback cannot write to the real cluster.
            finally:
                replace_core(client, home)


def _close(core: Core, grpc: GrpcTransport) -> None:
    """Close a core on its own event loop, or only its sockets if that loop cannot run any more."""
    loop, current = core.caller._loop, asyncio._get_running_loop()
    if loop is None:
        core.caller.close_unused()
    elif loop is current:
        _closing.start(core.close())
    elif loop.is_running():
        asyncio.run_coroutine_threadsafe(core.close(), loop).result()
    elif current is None and not loop.is_closed():
        loop.run_until_complete(core.close())
    else:
        core.caller.close_unused()
        process.retain(core, *grpc._open)  # Their finalizers would warn about the loop's unfinished work.
        for link in grpc._open:
            link._socket.close()
