"""Ends the streams that require a leader (the metadata `hasleader`) when this node has lost it, even if they idle."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, contextmanager
from functools import partial
from math import inf
from typing import Any, Final

from ostraka._util.clock import Timer
from ostraka_server.api.etcd.changes import LEADERLESS_S, outage_error
from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace

CHECK_INTERVAL_S: Final = 1.0

type _Fail = Callable[[EtcdError], None]
type _Run = Callable[[Any, EtcdRpc], AsyncGenerator[Any]]


class LeaderCheck:
    """Checks the streams of one node. They share one timer, so an idle stream costs no CPU time."""

    def __init__(self, keyspace: Keyspace, is_served: Callable[[], bool] = lambda: True) -> None:
        """Create the check. `is_served` returns False while reads fail although the node may have a route."""
        self._is_served = is_served
        self._keyspace = keyspace
        self._added_at: dict[_Fail, float] = {}
        """When each guarded stream began, by the function that fails it.

        A stream waits for `LEADERLESS_S` from its own start, because clients reconnect during elections.
        """
        self._led_at = -inf
        """When the node last had a leader."""
        self._timer: Timer | None = None

    @contextmanager
    def guarding(self, rpc: EtcdRpc, fail: _Fail) -> Iterator[None]:
        """Call `fail` once if the RPC requires a leader, and the node has none for `LEADERLESS_S` within the block."""
        if rpc.requires_leader:
            self._added_at[fail] = self._keyspace.clock.now()
            if self._timer is None:
                self._check()
        try:
            yield
        finally:
            self._added_at.pop(fail, None)

    def guarded(self, run: _Run) -> _Run:
        """Wrap the streaming method `run`, so that the error of `guarding` interrupts it wherever it waits."""

        def run_guarded(request: Any, rpc: EtcdRpc) -> AsyncGenerator[Any]:
            return self._interruptible(run, request, rpc) if rpc.requires_leader else run(request, rpc)

        return run_guarded

    async def _interruptible(self, run: _Run, request: Any, rpc: EtcdRpc) -> AsyncGenerator[Any]:
        interruption = _Interruption()
        with self.guarding(rpc, interruption.fail):
            async with aclosing(run(request, rpc)) as responses:
                while True:
                    with interruption.allowed():
                        response = await anext(responses, None)
                    if response is None:
                        return
                    yield response

    def _check(self) -> None:
        keyspace = self._keyspace
        now = keyspace.clock.now()
        if self._is_served() and keyspace.has_leader:
            self._led_at = now
        elif now >= self._led_at + LEADERLESS_S:
            overdue = [fail for fail, added_at in self._added_at.items() if now >= added_at + LEADERLESS_S]
            for fail in overdue:
                del self._added_at[fail]
                # Many streams become overdue together, so their failures are paced.
                keyspace.gateway.stream_intake.run(partial(fail, outage_error(keyspace)))
        self._timer = keyspace.clock.call_at(now + CHECK_INTERVAL_S, self._check) if self._added_at else None


class _Interruption:
    """Raises an error in a stream's task while its service waits, but never while its port sends a response."""

    def __init__(self) -> None:
        self._errors: list[EtcdError] = []
        """At most one error. It is in a list so that it can be removed and raised without a variable that keeps it."""
        self._waiting: asyncio.Task[Any] | None = None

    def fail(self, error: EtcdError) -> None:
        self._errors.append(error)
        if self._waiting is not None:
            self._waiting.cancel()

    @contextmanager
    def allowed(self) -> Iterator[None]:
        """Let `fail` interrupt the block. If `fail` was called earlier, raise its error immediately."""
        if self._errors:
            raise self._errors.pop()  # Keeping the error would form a reference cycle through its traceback.

        self._waiting = asyncio.current_task()
        assert self._waiting is not None
        try:
            yield
        except asyncio.CancelledError:
            # `uncancel` returns the number of remaining cancellations. If there is one, the RPC itself was cancelled.
            if self._errors and not self._waiting.uncancel():
                raise self._errors.pop() from None
            raise
        finally:
            self._waiting = None
