"""The Python SDK for Ostraka, a strongly consistent, sharded key-value store.

`ostraka.Client` is the blocking client, and `ostraka.aio.Client` offers the same operations for asyncio. This package
also exports the error classes and the result types.

    import ostraka

    with ostraka.Client("127.0.0.1:7401") as client:
        client.put("greeting", "hello")
        print(client.get("greeting"))

Exported names are imported on first use (PEP 562). Importing `ostraka.v1.kv_pb2` runs this file, and the server does so
from modules that must not import grpc.

pytest rewrites the assertions of every package that has a plugin, and warns if the package is already imported. This
marker disables that warning: PYTEST_DONT_REWRITE
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import ostraka.aio as aio
    import ostraka.txn as txn
    from ostraka.access import CreatedToken
    from ostraka.errors import (
        Aborted,
        AnswerLost,
        ChangeIncomplete,
        ChangeNotEnforced,
        ChangeRejected,
        ClientClosed,
        Compacted,
        ConnectionLost,
        DeadlineExceeded,
        Fenced,
        FutureRevision,
        InvalidRequest,
        JobLost,
        LockError,
        LockNotOwnedError,
        NodeNotReady,
        NoLeader,
        NoSuchLease,
        NoSuchNode,
        NoSuchShard,
        NotACounter,
        NotUpgraded,
        OstrakaError,
        OutcomeUnknown,
        Overloaded,
        Permanent,
        PermissionDenied,
        QueueEmpty,
        RestoreIncomplete,
        RestoreRejected,
        Retryable,
        ServerFault,
        SessionExpired,
        TooLarge,
        Unauthenticated,
        Unsupported,
        WaitCancelled,
        WrongShard,
    )
    from ostraka.position import Position
    from ostraka.sync import Client, Rows
    from ostraka.sync_access import Access
    from ostraka.sync_locks import Election, Lease, Lock
    from ostraka.sync_queue import Job, Queue
    from ostraka.sync_recipes import Barrier, Permit, ReadWriteLock, Semaphore
    from ostraka.sync_transactions import Transaction
    from ostraka.sync_watches import Cache, Subscription, Watch
    from ostraka.values import DeleteResult, Event, KeyValue, PutResult, RangeResult, Read, TxnResult

    __version__: str

__all__ = [
    "Aborted",
    "Access",
    "AnswerLost",
    "Barrier",
    "Cache",
    "ChangeIncomplete",
    "ChangeNotEnforced",
    "ChangeRejected",
    "Client",
    "ClientClosed",
    "Compacted",
    "ConnectionLost",
    "CreatedToken",
    "DeadlineExceeded",
    "DeleteResult",
    "Election",
    "Event",
    "Fenced",
    "FutureRevision",
    "InvalidRequest",
    "Job",
    "JobLost",
    "KeyValue",
    "Lease",
    "Lock",
    "LockError",
    "LockNotOwnedError",
    "NoLeader",
    "NoSuchLease",
    "NoSuchNode",
    "NoSuchShard",
    "NodeNotReady",
    "NotACounter",
    "NotUpgraded",
    "OstrakaError",
    "OutcomeUnknown",
    "Overloaded",
    "Permanent",
    "PermissionDenied",
    "Permit",
    "Position",
    "PutResult",
    "Queue",
    "QueueEmpty",
    "RangeResult",
    "Read",
    "ReadWriteLock",
    "RestoreIncomplete",
    "RestoreRejected",
    "Retryable",
    "Rows",
    "Semaphore",
    "ServerFault",
    "SessionExpired",
    "Subscription",
    "TooLarge",
    "Transaction",
    "TxnResult",
    "Unauthenticated",
    "Unsupported",
    "WaitCancelled",
    "Watch",
    "WrongShard",
    "__version__",
    "aio",
    "txn",
]

_HOMES = {
    "Access": "ostraka.sync_access",
    "CreatedToken": "ostraka.access",
    "Election": "ostraka.sync_locks",
    "Lease": "ostraka.sync_locks",
    "Lock": "ostraka.sync_locks",
    "Cache": "ostraka.sync_watches",
    "Subscription": "ostraka.sync_watches",
    "Watch": "ostraka.sync_watches",
    "Barrier": "ostraka.sync_recipes",
    "Permit": "ostraka.sync_recipes",
    "ReadWriteLock": "ostraka.sync_recipes",
    "Semaphore": "ostraka.sync_recipes",
    "Job": "ostraka.sync_queue",
    "Queue": "ostraka.sync_queue",
    "Client": "ostraka.sync",
    "Rows": "ostraka.sync",
    "Transaction": "ostraka.sync_transactions",
    "Position": "ostraka.position",
    "DeleteResult": "ostraka.values",
    "Event": "ostraka.values",
    "KeyValue": "ostraka.values",
    "PutResult": "ostraka.values",
    "RangeResult": "ostraka.values",
    "Read": "ostraka.values",
    "TxnResult": "ostraka.values",
}


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name in ("aio", "txn"):
        return importlib.import_module(f"ostraka.{name}")
    if name == "__version__":
        return _version()
    value: object = getattr(importlib.import_module(_HOMES.get(name, "ostraka.errors")), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return __all__


def _version() -> str:
    from importlib.metadata import PackageNotFoundError, version

    try:
        return version("ostraka")
    except PackageNotFoundError:
        return "0+not.installed"  # A source tree that is not installed has no version metadata.
