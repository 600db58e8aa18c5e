"""The methods of the client on which the recipes are built."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal, Protocol

from ostraka._calls.scan import Scan
from ostraka._client.base import HasCore
from ostraka._codec import Duration, Fence
from ostraka.position import Position
from ostraka.txn import Compare, Operation
from ostraka.values import KeyValue, PutResult, TxnResult
from ostraka.watches import Watch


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
        fence: Fence | Iterable[Fence] | None = None,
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
    ) -> Watch: ...
