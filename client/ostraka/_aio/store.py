"""The methods of the client on which the recipes are built."""

from collections.abc import Iterable
from typing import Any, Literal, Protocol

from ostraka._aio.watches.watch import Watch
from ostraka._core.calls.scan import Scan
from ostraka._core.state.base import HasCore
from ostraka._protocol.codec import Duration, Fences
from ostraka._protocol.position import Position
from ostraka._protocol.values import KeyValue, PutResult, TxnResult
from ostraka.txn import Compare, Operation


class KeyStore(HasCore, Protocol):
    """The members of `ostraka.aio.Client` with which the recipes read and write keys."""

    async def get(self, key: bytes, *, revision: Position = ..., timeout: float = ...) -> KeyValue | None: ...

    async def get_many(self, keys: Iterable[bytes]) -> list[KeyValue | None]: ...

    async def put(self, key: bytes, value: bytes, *, fence: Any, timeout: float) -> PutResult: ...

    async def increment(self, key: bytes, by: int = 1, *, timeout: float) -> int: ...

    def range(
        self,
        start: bytes = ...,
        end: bytes = ...,
        *,
        prefix: bytes = ...,
        limit: int = ...,
        descending: bool = ...,
        create_revisions: tuple[int | None, int | None] = ...,
        page_size: int = ...,
        keys_only: bool,
        revision: Position = ...,
        timeout: float = ...,
    ) -> Scan: ...

    async def txn(
        self,
        compares: Iterable[Compare] = (),
        *,
        then: Iterable[Operation[Any]] = (),
        otherwise: Iterable[Operation[Any]] = (),
        fence: Fences = None,
        timeout: Duration | None = None,
    ) -> TxnResult: ...


class Store(KeyStore, Protocol):
    """The members of `ostraka.aio.Client` that the recipes use."""

    def watch(
        self,
        key: bytes = ...,
        end: bytes = ...,
        *,
        prefix: bytes = ...,
        after: Position | None = None,
        only: Literal["delete"] = ...,
        ordered: Literal[False],
    ) -> Watch: ...


class Client(Store, Protocol):
    """An `ostraka.aio.Client` itself. The rules of locks' blocks and of transactions apply to its calls."""

    def _own_calls(self, fence: Fences = None) -> Store:
        """Return the view for the SDK's own calls, to which those rules do not apply. It has only this `fence`."""
