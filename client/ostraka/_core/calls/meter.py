"""Reports a client's calls, retries, losses and stalls to the recorders that `ostraka.prometheus` adds.

1. A `traced` method is wrapped only on an object whose client has a recorder, so other clients pay nothing for it.
   Any other measured call costs them one empty `with` block.
2. A recorder is called on any thread, including from a signal handler. It must neither block nor raise.
3. No label contains a key or a message, so the number of series is bounded.
"""

import functools
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from types import FunctionType
from typing import Any, Final, Literal, Protocol

from ostraka._core.calls.tracing import operations_of
from ostraka._util.clock import Clock

LeaseKind = Literal["lock", "lease", "job", "registration"]

_NOT_TIMED: Final = nullcontext()


class CallRecorder(Protocol):
    """Receives the measurements of one client."""

    def record_call(self, operation: str, outcome: str, seconds: float) -> None: ...
    def record_retry(self) -> None: ...
    def record_loss(self, kind: LeaseKind) -> None: ...
    def record_stall(self) -> None: ...


class CallMeter:
    """The recorders of one client, which all its cores share."""

    def __init__(self, clock: Clock) -> None:
        self.recorders: list[CallRecorder] = []
        self.clock = clock

    def timing(self, operation: str) -> AbstractContextManager[None]:
        """Record a `with` block as one call."""
        return _Timing(self, operation) if self.recorders else _NOT_TIMED

    def count_retry(self) -> None:
        """Record that a request is sent again."""
        for recorder in self.recorders.copy():
            recorder.record_retry()

    def count_loss(self, kind: LeaseKind) -> None:
        """Record that a lease was lost."""
        for recorder in self.recorders.copy():
            recorder.record_loss(kind)

    def count_stall(self) -> None:
        """Record that a watch or a cache has begun to wait for a shard or a transaction."""
        for recorder in self.recorders.copy():
            recorder.record_stall()

    def instrument(self, owner: object) -> None:
        """Time the `traced` methods of `owner`. A repeated call has no effect."""
        for name, operation in operations_of(type(owner)).items():
            vars(owner).setdefault(name, self._timed(owner, name, operation))

    def restore(self, owner: object) -> None:
        """Undo `instrument`."""
        for name in operations_of(type(owner)):
            vars(owner).pop(name, None)

    def _timed(self, owner: object, name: str, operation: str) -> Callable[..., Awaitable[Any]]:
        @functools.wraps(getattr(owner, name))
        async def call(*args: Any, **kwargs: Any) -> Any:
            method = getattr(type(owner), name)  # An application's test may have patched the class meanwhile.
            if isinstance(method, FunctionType):
                method = method.__get__(owner)
            with _Timing(self, operation):
                return await method(*args, **kwargs)

        return call


class _Timing:
    """Measures one call."""

    __slots__ = ("_began", "_meter", "_operation")

    def __init__(self, meter: CallMeter, operation: str) -> None:
        self._meter = meter
        self._operation = operation

    def __enter__(self) -> None:
        self._began = self._meter.clock.now()

    def __exit__(self, kind: type[BaseException] | None, error: object, trace: object) -> None:
        seconds = self._meter.clock.now() - self._began
        outcome = "ok"
        if kind is not None:
            outcome = kind.__name__ if issubclass(kind, Exception) else "cancelled"
        for recorder in self._meter.recorders.copy():
            recorder.record_call(self._operation, outcome, seconds)
