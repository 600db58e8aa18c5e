"""The base class of the parts of the asyncio client, and the only way for other packages to reach a client's core."""

from asyncio import _get_running_loop
from functools import partial
from typing import TYPE_CHECKING, Protocol

from ostraka._core.state.cores import Cores
from ostraka._core.state.lifecycle import continue_in_child
from ostraka._util import process

if TYPE_CHECKING:
    from ostraka._core.leases.lease import Leasing
    from ostraka._core.state.core import Core
    from ostraka._core.state.lifecycle import Watching


class HasCore(Protocol):
    """An asyncio client."""

    @property
    def _core(self) -> Core: ...


class BaseClient(process.Local):
    """Holds the cores. Each part of `ostraka.aio.Client` is a subclass that adds methods, but no state."""

    def __init__(self, core: Core) -> None:
        self._cores = Cores(core)
        process.restart_after_fork(self)

    @property
    def _core(self) -> Core:
        """The core of the running event loop. Every call reads this, so the common case makes no further call."""
        cores = self._cores
        core = cores.latest
        if cores.is_pinned or (core.loop is _get_running_loop() and not core.has_retired):
            return core
        return cores.current()

    def _current_leasing(self) -> Leasing:
        return self._core.leasing

    def _current_watching(self) -> Watching:
        return self._core.watching

    def _restart_in_child(self) -> None:
        previous = self._cores
        left_behind = [life for inherited in previous for life in inherited.watching.running]
        core = previous.latest.after_fork()
        if left_behind:  # Many children never use the client, so this waits for the first call.
            core.caller.on_first_call = partial(continue_in_child, left_behind, core.caller)

        for other in previous:
            if other is not previous.latest:
                _hand_over(other, other.after_fork())
        replace_cores(self, Cores(core, is_pinned=previous.is_pinned))


def core_of(client: HasCore) -> Core:
    """Return a client's core for the running loop. An object that outlives one call must ask again for each call."""
    return client._core


def replace_cores(client: BaseClient, cores: Cores) -> None:
    """Make a client, with its locks, leases and caches, use other cores.

    The previous cores keep their state, so they can be closed or put back.
    """
    _hand_over(client._cores.latest, cores.latest)
    client._cores = cores


def _hand_over(previous: Core, core: Core) -> None:
    """Make the locks, leases and caches that use the core `previous` continue with `core`."""
    if core is previous:
        return

    # Calls in flight and claims on jobs reference a `Leasing`, so that object stays in use and its state moves.
    previous.leasing.exchange_state(core.leasing)
    previous.leasing, core.leasing = core.leasing, previous.leasing
    previous.watching.pass_to(core.watching)
