"""The lease and lock services of a node with several shards."""

import inspect
from collections import Counter
from contextlib import contextmanager
from functools import wraps
from random import Random

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import LeasedPutRequest
from ostraka.v1.lease_pb2 import GrantRequest, RenewRequest, RevokeRequest
from ostraka_server.api.v1.command_services import KvService, LeaseService, LockService
from tests.rigs.clocks import virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.server.api.v1.command_calls import Aborted, Context

TTL_MS = 3000
KEYS = [b"a", b"n", b"z"]
"""One key in each of the shards 1, 2 and 3."""


class Node:
    """The gRPC services of a node with three shards."""

    def __init__(self, clock):
        self.clock, self.node = clock, SteppedNode(clock)
        self.node.split(b"m", b"t")
        gateway = self.node.gateway
        self.kv = KvService(gateway, clock)
        self.lease = LeaseService(gateway, clock, Random(1))
        self.lock = LockService(gateway, clock, Random(2))
        self.sent = Counter()
        submit = gateway.submit

        def count(command, *arguments, **options):
            self.sent[Command.FromString(command).WhichOneof("request")] += 1
            return submit(command, *arguments, **options)

        gateway.submit = count

    async def grant(self, *keys, **fields):
        lease = (await self.lease.Grant(GrantRequest(**{"ttl_ms": TTL_MS, **fields}), Context())).lease
        for key in keys:
            await self.put(key, lease)
        return lease

    async def put(self, key, lease, context=None):
        await self.lease.Put(LeasedPutRequest(put={"key": key}, lease=lease), context or Context())

    async def renew(self, *leases, context=None, **fields):
        return list((await self.lease.Renew(RenewRequest(leases=leases, **fields), context or Context())).remaining_ms)

    async def revoke(self, lease, context=None, **fields):
        return await self.lease.Revoke(RevokeRequest(lease=lease, **fields), context or Context())

    async def pass_time(self, seconds, *renewing):
        for tick in range(int(seconds * 5)):
            if renewing and not tick % 5:
                assert all(await self.renew(*renewing))
            await self.clock.sleep(0.2)
            self.node.settle()

    def keys(self):
        machines = [group.machine for group in self.node.groups.values()]
        return [key for key in KEYS if any(each.key_range.has(key) and each.get(key) for each in machines)]

    @contextmanager
    def without(self, shard):
        group = self.node.groups.pop(shard)
        yield
        self.node.groups[shard] = group


def on_a_node(test):
    """Run a test in virtual time. Its first argument is a `Node`."""

    def run(**parameters):
        virtual_time(lambda clock: test(Node(clock), **parameters))()

    wraps(test)(run)
    signature = inspect.signature(test)
    run.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
    return run


async def failure(call, *arguments, timeout_s=None, **fields):
    """Return the context of a call that must fail."""
    context = Context(timeout_s)
    with pytest.raises(Aborted):
        await call(*arguments, context=context, **fields)
    return context
