"""Gives each event loop on which an asyncio client is used a core of its own.

A *core* (`core.py`) holds the connections, sessions and background tasks with which a client makes its calls.

1. A core belongs to the first loop that asks for it, and only that loop changes it.
2. When a loop shuts down, its core closes its connections and becomes idle. If the loop was closed without a shutdown,
   the next new loop does that for it.
3. A new loop continues from an idle core if there is one. The number of cores and sessions therefore never exceeds the
   number of loops that have existed at the same time.
4. A stopped loop may run again, or may never be closed. Once another loop has begun, only the stopped loop references
   its core, so both are garbage collected together.
5. This module has no lock. Where threads compete, one operation on a dict or a list decides.

Forwarding all calls to one background loop would keep the connections open. However, it would cost two thread switches
for each call, and would separate locks, callbacks and cancellation from the caller's task.
"""

import asyncio
import weakref
from collections.abc import Coroutine, Iterator
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final

from ostraka._core.calls.write_sessions import CLOSE_TIMEOUT_S
from ostraka._core.state import loops
from ostraka._core.state.core import Core
from ostraka._util.background import Background
from ostraka._util.waiting import within

OTHER_LOOP_WAIT_S: Final = 6 * CLOSE_TIMEOUT_S
"""The time for which `close` waits for the loops of other threads. One of them may be waiting for the caller."""


_closing: Final = Background()


class Cores:
    """The cores that one client has for one cluster in one process."""

    def __init__(self, first: Core, *, is_pinned: bool = False) -> None:
        self.latest = first
        """The core of the loop that was the last to begin. It also serves code that runs outside any loop."""
        self.is_pinned = is_pinned
        """Whether `latest` is the only core. A blocking client uses it even if the calling thread runs a loop."""
        self._is_closed = False
        self._idle = [first]
        """The cores that belong to no loop: those whose loops have ended, or one that is still unused."""
        self._bound: dict[int, weakref.ref[Core]] = {}
        """The core of each loop, by the loop's `id`. A core references its loop, so the id cannot be reused."""
        self._kept: set[Core] = set()
        """Keeps the bound cores alive, except those of stopped loops, which must be collected with their loops."""

    def __iter__(self) -> Iterator[Core]:
        """Iterate over the cores that still exist, each of them once."""
        bound = [reference() for reference in self._bound.copy().values()]
        cores = [core for core in (self.latest, *self._idle.copy(), *bound) if core is not None]
        return iter(dict.fromkeys(cores))

    def current(self) -> Core:
        """Return the core of the running loop, which is created on first use."""
        loop = asyncio._get_running_loop()
        if loop is None or self.is_pinned:
            return self.latest
        return self._core_of(loop) or self._bind(loop)

    async def run_from_any_loop[Result](self, call: Coroutine[Any, Any, Result]) -> Result:
        """Await a call of this client. If the client is pinned to another event loop, the call runs there."""
        loop = self.latest.caller.loop if self.is_pinned else None
        if loop is None or loop is asyncio.get_running_loop():
            return await call
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, loop))

    async def leave_loop(self) -> None:
        """Make the core of the running loop idle, because that loop is shutting down."""
        if self.is_pinned:
            return
        core = self._core_of(asyncio.get_running_loop())
        if core is None:
            return
        core.watching.note_end_of_loop()
        try:
            await core.retire()
        finally:
            self._unbind(core, is_loop_closed=False)

    async def close(self) -> None:
        """Close the core of each loop on that loop, and the sessions of the idle cores on this one."""
        own = self.current()
        self._is_closed = True  # This comes first, so that `_bind` closes a core that the steps below miss.
        if self.is_pinned:
            await own.close()
            return

        self._sweep()
        others = [core for core in self if core.loop not in (None, own.loop) and not core.has_retired]
        other_closings = []
        for core in others:
            closed = _close_on_its_loop(core)
            if closed is not None:
                other_closings.append(asyncio.wrap_future(closed))

        # An idle core has no connections, so this loop's core closes its sessions.
        while (idle := self._take_idle()) is not None:
            own.writer.take_over(idle.writer)

        await own.close()
        if other_closings:
            await within(own.clock, own.clock.now() + OTHER_LOOP_WAIT_S, asyncio.wait(other_closings))

    def _core_of(self, loop: asyncio.AbstractEventLoop) -> Core | None:
        reference = self._bound.get(id(loop))
        return None if reference is None else reference()

    def _bind(self, loop: asyncio.AbstractEventLoop) -> Core:
        """Give a new loop its core, which continues from an idle one if there is any."""
        self._sweep()
        was_closed = self.latest.leasing.is_closed
        idle = self._take_idle()
        if idle is None:
            core = self.latest.twin()
        elif idle.loop is None:  # The client's first core is still unused.
            core = idle
        else:  # Taking over the routing and the sessions saves a discovery, and a write to the log.
            core = idle.successor()

        core.loop = loop
        self._kept.add(core)
        self._bound[id(loop)] = weakref.ref(core)
        self.latest = core

        if self._is_closed or was_closed:
            core.close_unused()
        elif core.has_sockets:
            loops.state_of(loop).notify_at_shutdown(self)
        return core

    def _take_idle(self) -> Core | None:
        try:  # Another thread could take the last core between a check and the `pop`.
            return self._idle.pop()
        except IndexError:
            return None

    def _sweep(self) -> None:
        """Make the cores of closed loops idle, and leave those of stopped loops to be collected with their loops."""
        for key, reference in self._bound.copy().items():
            core = reference()
            if core is None or core.loop is None:
                self._bound.pop(key, None)
            elif core.loop.is_closed():
                self._unbind(core, is_loop_closed=True)
            elif not core.loop.is_running() and core in self._kept:
                # The loop may run again or be dropped. It takes over the reference, so the core shares its lifetime.
                loops.state_of(core.loop).kept.add(core)
                loops.silence_tasks(core.loop)
                self._kept.discard(core)

    def _unbind(self, core: Core, *, is_loop_closed: bool) -> None:
        """Make a core idle, unless another thread has been first."""
        if self._bound.pop(id(core.loop), None) is not None:
            self._kept.discard(core)
            if is_loop_closed:  # The core could not close its connections on that loop.
                core.watching.note_end_of_loop()
                core.abandon()
            if not self._is_closed:
                self._idle.append(core)


def _close_on_its_loop(core: Core) -> Future[None] | None:
    """Start to close the core of another loop. Return a future for the end, unless that loop is not running."""
    loop = core.loop
    closed = Future[None]()
    assert loop is not None

    def start() -> None:
        loops.state_of(loop).kept.discard(core)
        _closing.start(core.close()).add_done_callback(lambda _: closed.set_result(None))

    with suppress(RuntimeError):  # The loop has been closed meanwhile.
        loop.call_soon_threadsafe(start)
    return closed if loop.is_running() else None
