"""A fake SDK client that stores keys in a dict, and a runner that executes commands against it."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, NamedTuple, Self, cast
from unittest.mock import Mock

import pytest

from ostraka._protocol.position import Position
from ostraka._protocol.values import DeleteResult, KeyValue, PutResult, Read
from ostraka._util.byte_strings import as_bytes
from ostraka._util.clock import BootClock
from ostraka.aio import Client, Scan
from ostraka.errors import ConnectionLost, OstrakaError, PermissionDenied
from ostraka.txn import Compare, Operation, Put, Txn, TxnResult
from ostraka.v1 import cluster_pb2, lock_pb2
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import RangeRequest, RangeResponse, TxnRequest
from ostraka_cli.app import run
from ostraka_cli.common.session import Session
from ostraka_server.rules.machine import Machine
from tests.server.replica.shard.calls import RecordedCall
from tests.server.replica.shard.script import REPLIES
from tests.server.rules.machine.bases import apply, empty
from tests.server.rules.machine.commands import entry


def given(options: dict[str, object]) -> dict[str, object]:
    """Return the options that differ from their defaults."""
    return {
        name: value for name, value in options.items() if value is not None and value is not False and value != "key"
    }


class CoreWithoutHolds:
    """Rejects the compaction holds that `dump` requests, as a cluster does for a user who may only read."""

    clock = BootClock()
    ids = Random(0)
    timeout = 1.0
    caller = Mock(call=Mock(side_effect=ConnectionLost("a fake has no round trip to measure")))

    async def query(self, *_: object) -> None:
        raise PermissionDenied("a backup needs the permission backup")


@dataclass
class FakeClient:
    """An in-memory client. Each of the next calls raises one of `failures` before it has any effect."""

    rows: dict[bytes, KeyValue] = field(default_factory=dict)
    revision: int = 1
    failures: list[OstrakaError] = field(default_factory=list)
    calls: list[tuple[object, ...]] = field(default_factory=list)
    members_response: cluster_pb2.MembersResponse = field(default_factory=cluster_pb2.MembersResponse)
    shards_response: cluster_pb2.ShardsResponse = field(default_factory=cluster_pb2.ShardsResponse)
    nodes_response: cluster_pb2.NodesResponse | None = None
    locks_response: list[lock_pb2.LockInfo] = field(default_factory=list)
    machine: Machine = field(default_factory=empty)
    """The state machine for transactions. No other call uses it."""
    statuses: dict[str, cluster_pb2.StatusResponse] = field(default_factory=dict)
    """The status of each node by address. A node that is missing here does not respond."""
    _core = CoreWithoutHolds()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.calls.append(("close",))

    def _called(self, *call: object) -> None:
        self.calls.append(call)
        if self.failures:
            raise self.failures.pop(0)

    async def get(self, key: bytes, **options: object) -> KeyValue | None:
        self._called("get", key, given(options))
        return self.rows.get(key)

    async def read(self, key: bytes, **options: object) -> Read:
        kv = await self.get(key, **options)
        return Read(kv=kv, revision=self.revision, read_revision=self.revision, staleness=None, lease=0)

    async def put(
        self,
        key: bytes,
        value: bytes,
        *,
        prev: bool = False,
        ttl: float | None = None,
        lease: int | None = None,
        keep_ttl: bool = False,
        if_revision: int | None = None,
        fence: object = None,
    ) -> PutResult:
        self._called("put", key, value)
        before = self.rows.get(key)
        if if_revision not in (None, before.mod_revision if before else 0):
            return PutResult(self.revision, before if prev else None, applied=False)
        return self._stored(key, value, prev=prev)

    def _stored(self, key: bytes, value: bytes, *, prev: bool = False) -> PutResult:
        self.revision += 1
        before = self.rows.get(key)
        created, version = (before.create_revision, before.version + 1) if before else (self.revision, 1)
        self.rows[key] = KeyValue(key, value, created, self.revision, version)
        return PutResult(self.revision, before if prev else None)

    async def delete(
        self,
        key: bytes | None = None,
        end: bytes | None = None,
        *,
        prefix: bytes | None = None,
        prev: bool = False,
        fence: object = None,
    ) -> DeleteResult:
        self._called("delete", key, end, prefix)
        only = key is not None and end is None
        selected = [each for each in self._between(key, end, prefix) if not only or each == key]
        self.revision += bool(selected)
        deleted = tuple(self.rows.pop(each) for each in selected)
        return DeleteResult(self.revision, len(deleted), deleted if prev else ())

    def range(
        self,
        start: bytes | None = None,
        end: bytes | None = None,
        *,
        prefix: bytes | None = None,
        limit: int | None = None,
        keys_only: bool = False,
        **options: object,
    ) -> Scan:
        async def read(request: RangeRequest) -> RangeResponse:
            self._called("range", start, end, prefix, limit, keys_only, given(options))
            response = RangeResponse(read_revision=self.revision)
            for key in self._between(start, end, prefix)[:limit]:
                row = self.rows[key]._replace(value=b"") if keys_only else self.rows[key]
                response.kvs.add(**row._asdict())
            return response

        return Scan(read, RangeRequest(key=b"\0", range_end=b"\0"), limit=None)

    async def count(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None, **options: object
    ) -> int:
        self._called("count", start, end, prefix, given(options))
        return len(self._between(start, end, prefix))

    def _between(self, start: bytes | None, end: bytes | None, prefix: bytes | None) -> list[bytes]:
        return [
            key
            for key in sorted(self.rows)
            if key.startswith(prefix or b"") and (start is None or start <= key) and (end is None or key < end)
        ]

    async def txn(
        self,
        compares: Sequence[Compare],
        *,
        then: Sequence[Operation[Any]],
        otherwise: Sequence[Operation[Any]] | None = None,
        fence: object = None,
    ) -> TxnResult:
        """Execute the transaction in a real state machine, which does not see the rows of this fake.

        A transaction without `otherwise` is a batch of `load`, which creates rows if all of them are absent.
        """
        self._called("txn")
        if otherwise is None:
            puts = {as_bytes(put.key): as_bytes(put.value) for put in then if isinstance(put, Put)}
            are_absent = self.rows.keys().isdisjoint(puts)
            for key, value in puts.items() if are_absent else ():
                self._stored(key, value)
            return Mock(succeeded=are_absent)

        transaction = Txn(compares, then=then, otherwise=otherwise)
        command = Command(txn=TxnRequest())
        transaction.fill(command.txn)
        (result,) = apply(self.machine, entry(command))
        asked = RecordedCall(command)
        asked.respond(REPLIES.to_write(asked, result, self.machine, 1))
        return transaction.read(asked.reply.txn)

    async def position(self, at: object = None) -> Position:
        self._called("position", at)
        return Position.at(self.revision, b"\0", b"")

    async def compact(self, revision: int | Position) -> None:
        self._called("compact", revision)

    async def members(self, *, timeout: float | None = None) -> cluster_pb2.MembersResponse:
        self._called("members")
        return self.members_response

    async def shards(self) -> cluster_pb2.ShardsResponse:
        self._called("shards")
        return self.shards_response

    async def status(self, endpoint: str, *, timeout: float | None = None) -> cluster_pb2.StatusResponse:
        self._called("status", endpoint)
        if endpoint not in self.statuses:
            raise ConnectionLost(f"connection refused ({endpoint})")
        return self.statuses[endpoint]

    async def transfer_leader(self, shard: int, node: str) -> None:
        self._called("transfer_leader", shard, node)

    async def split(self, key: bytes | None = None, *, shard: int | None = None) -> cluster_pb2.SplitResponse:
        self._called("split", key, shard)
        return cluster_pb2.SplitResponse(shard=2, key=key or b"m")

    async def locks(self) -> list[lock_pb2.LockInfo]:
        return self.locks_response

    async def raise_token_floor(self, floor: int) -> None:
        self._called("raise_token_floor", floor)

    async def nodes(self, *, timeout: float | None = None) -> cluster_pb2.NodesResponse:
        if self.nodes_response is None:
            raise ConnectionLost("the node did not respond")
        return self.nodes_response

    async def finish_upgrade(self, *, without: Sequence[str]) -> int:
        self._called("finish_upgrade", *without)
        return 5


class Outcome(NamedTuple):
    """The exit code and the output of a command."""

    code: int
    out: bytes
    err: bytes


class Runner:
    """Runs `ostraka` in this process with `client` in place of the SDK's."""

    def __init__(self, capture: pytest.CaptureFixture[bytes], client: FakeClient) -> None:
        self.client = client
        self.connected_to: list[tuple[list[str], float]] = []
        self._capture = capture

    def __call__(self, *arguments: str) -> Outcome:
        code = run(arguments, Session(connect=self._connect))
        return Outcome(code, *self._capture.readouterr())

    def _connect(self, endpoints: list[str], timeout: float) -> Client:
        self.connected_to.append((endpoints, timeout))
        return cast(Client, self.client)
