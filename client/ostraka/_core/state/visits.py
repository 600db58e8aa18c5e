"""Moves a client to another cluster for a limited time. The test kit redirects an application's clients with this."""

import asyncio
import os
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Final

from ostraka._core.state.base import BaseClient, replace_cores
from ostraka._core.state.core import Core
from ostraka._core.state.cores import Cores
from ostraka._transport.credentials import TokenSource, WithToken
from ostraka._transport.grpc import GrpcTransport
from ostraka._util.background import Background

_closing: Final = Background()


@contextmanager
def visiting(client: BaseClient, endpoints: list[str], token: TokenSource) -> Iterator[None]:
    """Set a client's cores aside, and give it new ones for these endpoints until the block ends."""
    pid = os.getpid()
    home_cores = client._cores
    home = home_cores.latest

    # The weights and the credentials belong to the client's own cluster.
    reads = replace(home.options.reads, weights={})
    transport = WithToken(GrpcTransport(), token)
    visit = Core(replace(home.options, seeds=endpoints, reads=reads, transport=transport, is_redirected=True))
    visit_cores = Cores(visit, is_pinned=home_cores.is_pinned)
    replace_cores(client, visit_cores)

    # A visit can last for a whole test run, in which an application may create a client for each request.
    visitor = weakref.ref(client)
    del client

    try:
        with ExitStack() as stack:
            for subscription in list(home.watching.subscriptions):
                stack.enter_context(subscription._following(visit.watching))
            yield
    finally:
        if os.getpid() == pid:  # In a forked process, these cores are the parent's.
            for core in visit_cores:
                core.watching.pass_to(home.watching)  # The caches must not end with the visit.
            try:
                for core in visit_cores:
                    _close(core)  # This comes first, so that an `on_lost` callback cannot write to the real cluster.
            finally:
                # This core has the `Leasing` that the claims from before the visit reference.
                visit_cores.latest = visit
                if (returning := visitor()) is not None:
                    replace_cores(returning, home_cores)


def _close(core: Core) -> None:
    """Close a core on its own event loop, or only its sockets if that loop cannot run any more."""
    loop = core.caller.loop
    current = asyncio._get_running_loop()
    if loop is None or core.has_retired:
        core.caller.close_unused()
    elif loop is current:
        _closing.start(core.close())
    elif loop.is_running():
        asyncio.run_coroutine_threadsafe(core.close(), loop).result()
    elif current is None and not loop.is_closed():
        loop.run_until_complete(core.close())
    else:
        core.abandon()
