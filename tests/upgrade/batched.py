"""The contents of a stored cluster with the data of level 12.

It has typed values and jobs, the permissions `produce` and `backup`, a password hash with parameters, the event of a
large delete, and a batch of cross-shard transactions that is committed but not resolved.
"""

import asyncio
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import grpc
import pytest
from google.protobuf.json_format import MessageToDict

from ostraka import PermissionDenied
from ostraka.txn import Put, absent
from ostraka_server.wire import etcd_pb2 as etcd
from ostraka_server.wire.record_pb2 import StagedPart
from tests.e2e.harness import until
from tests.upgrade.administered import call_etcd

ARCHIVES = ("batched-killed.txz", "batched-stopped.txz")
BACKUP = "batched-backup.txz"
TRANSACTIONS = 20
REJECTED = 7
"""The transaction of the batch whose compare fails in the anchor, after the other shard has staged its write."""

NO_RESOLUTION = """
import asyncio

from ostraka_server.routing.gateway.shard_client import ShardClient

request = ShardClient.request


async def request_unless_resolving(self, command, *args, **options):
    if command.WhichOneof("request") == "resolve":
        await asyncio.Event().wait()
    return await request(self, command, *args, **options)


ShardClient.request = request_unless_resolving
"""
"""A `sitecustomize` module that delays the last step of every cross-shard transaction until the node stops."""


@dataclass
class Order:
    item: str
    price: Decimal
    due: date


ORDER = Order("tea", Decimal("4.50"), date(2030, 1, 31))


async def fill(cluster, client):
    """Write everything except the batch, and return what must be found later."""
    await client.enable_etcd()
    await client.split("m")
    await client.put(f"debit/{REJECTED:02}", "earlier")

    orders = client.typed(Order, prefix="orders/")
    await orders.put("first", ORDER)
    await client.typed(Order).queue("shipping").put(ORDER)

    await client.put_many({f"cache/{number}": "" for number in range(2000)})
    await client.delete(prefix="cache/")

    async def has_event():
        return any("cache/" in str(event) for event in await client.events())

    await until(has_event, "the large delete is in the event log")
    events = [MessageToDict(event) for event in await client.events()]

    access = client.access
    await access.grant("admins", "admin")
    await access.grant("admins", ["read", "write", "lock"], prefix="")
    await access.grant("producers", "produce", prefix="shipping")
    await access.grant("archivists", "backup")
    tokens = {}
    for user, role in (("ada", "admins"), ("shop", "producers"), ("nightly", "archivists")):
        await access.add_user(user, roles=role)
        tokens[user] = (await access.create_token(user)).token

    await call_etcd(cluster, tokens, "Auth/UserAdd", etcd.AuthUserAddRequest(name="kube", password="right"))
    await access.set_mode("audit")
    return {"tokens": tokens, "events": events}


async def commit_batch(client):
    """Commit concurrent transactions across two shards, which the SDK sends as one batch."""

    async def transfer(number):
        debit = f"debit/{number:02}"
        return await client.txn([absent(debit)], then=[Put(debit, "paid"), Put(f"receipt/{number:02}", "paid")])

    await client.put_many({"debit": "", "receipt": ""})  # This registers the client's session in both shards.
    results = await asyncio.gather(*map(transfer, range(TRANSACTIONS)))
    assert [number for number, result in enumerate(results) if not result.succeeded] == [REJECTED]


def staged_members(data):
    """Return how many writes of batches are staged in the stores of a stopped node."""
    members = 0
    for store in data.glob("group-*.db"):
        with closing(sqlite3.connect(f"{store.as_uri()}?immutable=1", uri=True)) as connection:
            records = connection.execute("SELECT name, value FROM record").fetchall()
        members += sum(
            len(StagedPart.FromString(value).members) for name, value in records if name.startswith(b"stage")
        )
    return members


async def verify_batch(client):
    """Check that both shards have applied exactly the transactions that succeeded."""
    expected = [b"%02d" % number for number in range(TRANSACTIONS) if number != REJECTED]
    for prefix in ("debit/", "receipt/"):
        assert [kv.key[-2:] async for kv in client.range(prefix=prefix) if kv.value == b"paid"] == expected


async def verify_data(cluster, contents):
    """Check that a cluster has the stored values, jobs, permissions and password, and that they still work."""
    tokens = contents["tokens"]
    async with cluster.client(timeout=30.0, token=tokens["shop"]) as client:
        await client.typed(Order).queue("shipping").put(ORDER)
        with pytest.raises(PermissionDenied):
            await client.get("orders/first")

    async with cluster.client(timeout=30.0, token=tokens["nightly"]) as client:
        assert await client.typed(Order, prefix="orders/").get("first") == ORDER
        with pytest.raises(PermissionDenied):
            await client.put("orders/second", "")

    async with cluster.client(timeout=30.0, token=tokens["ada"]) as client:
        for _ in range(2):
            async with client.typed(Order).queue("shipping").take(timeout=30) as job:
                assert job.value == ORDER

    async def log_in(password):
        request = etcd.AuthenticateRequest(name="kube", password=password)
        return etcd.AuthenticateResponse.FromString(await call_etcd(cluster, tokens, "Auth/Authenticate", request))

    assert (await log_in("right")).token
    with pytest.raises(grpc.RpcError, match="authentication failed"):
        await log_in("wrong")
