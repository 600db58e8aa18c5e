"""The context of an RPC, which is the seam between the services and the engine, and helpers that use it."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NoReturn, Protocol

from google.protobuf.message import Message

from ostraka._transport import DETAIL_KEY
from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.replica.calls.call import current_caller
from ostraka_server.replica.calls.unsent import ResponseBacklog

type Metadata = Iterable[tuple[str, str | bytes]]

END: Final = object()
"""What `Context.read` returns after the last request of a stream."""


class RpcAborted(Exception):
    """Raised by `Context.abort` to end the handler, after the status has been sent."""


class Context(Protocol):
    """One RPC, as its handler sees it."""

    def invocation_metadata(self) -> Sequence[tuple[str, str | bytes]]: ...
    def peer(self) -> str: ...
    def auth_context(self) -> Mapping[str, Sequence[bytes]]: ...
    def time_remaining(self) -> float | None: ...
    def code(self) -> Status | None: ...
    def set_code(self, code: Status) -> None: ...
    def set_details(self, details: str) -> None: ...
    def set_trailing_metadata(self, trailing_metadata: Metadata) -> None: ...
    def add_done_callback(self, callback: Callable[[Any], object]) -> None: ...
    async def abort(self, code: Status, details: str = "", trailing_metadata: Metadata = ()) -> NoReturn: ...
    async def read(self) -> Any: ...
    async def write(self, message: Any) -> None: ...


class Metered(ABC):
    """A context that knows how much of its output is unsent. The context of every RPC on a port is one."""

    __slots__ = ()

    @abstractmethod
    def backlog(self) -> ResponseBacklog:
        """Return the backlog of the RPC, which is created on the first call."""

    @abstractmethod
    def report_delivery(self, callback: Callable[[bool], None]) -> None:
        """Call `callback` when it is known whether all responses were sent. Call this when the handler ends."""


def backlog_of(context: Context) -> ResponseBacklog | None:
    """Return the backlog of an RPC, unless its context cannot measure it."""
    return context.backlog() if isinstance(context, Metered) else None


def size_of(response: object) -> int:
    """Return how much a response adds to a backlog. A response in parts has its own reservation, and adds nothing."""
    if isinstance(response, Message):
        return response.ByteSize()
    return len(response) if isinstance(response, bytes) else 0


_CODES: dict[int, Status] = {code.value: code for code in Status}

_GO_NAMES = {number: code.name.title().replace("_", "") for number, code in _CODES.items()}
_GO_NAMES |= {0: "OK", 1: "Canceled"}


def code_name(code: int) -> str:
    """Return the name that Go's gRPC servers use for a status code in metrics, such as OK or DeadlineExceeded."""
    return _GO_NAMES.get(code, "Unknown")


def status_code(number: int) -> Status:
    """Return the status code with this number, or UNKNOWN if there is none."""
    return _CODES.get(number, Status.UNKNOWN)


async def abort(context: Context, error: Error) -> NoReturn:
    """End the RPC with the status and message of `error`, and put its `ErrorDetail` into the trailing metadata.

    The error is delayed briefly if the caller has exceeded one of its limits.
    """
    await current_caller().push_back()
    await context.abort(status_code(error.code), error.message, trailers_of(error))


def trailers_of(error: Error) -> Metadata:
    """Return the trailing metadata that carries the `ErrorDetail` of an error."""
    return ((DETAIL_KEY, error.detail.SerializeToString()),)


def seconds_left(context: Context) -> float | None:
    """Return the time until the caller's deadline, which may be 0, or None if the caller has set no deadline."""
    return context.time_remaining()


def timeout_s(context: Context, limit_s: float) -> float:
    """Return the time until the caller's deadline, limited to `limit_s`."""
    remaining = seconds_left(context)
    return limit_s if remaining is None else min(remaining, limit_s)
