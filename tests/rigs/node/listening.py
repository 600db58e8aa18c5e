"""A real node on the test's event loop, with the real disk and clock, and with ports on the loopback address."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from google.protobuf.message import Message

from ostraka.testing._devcluster.ports import HOST, reserved
from ostraka.v1 import access_pb2 as access
from ostraka.v1.cluster_pb2 import EnableEtcdRequest, InitRequest
from ostraka_server.base.config import Address, Config, Member
from ostraka_server.node.endpoints import MachinePorts
from ostraka_server.node.node import Node
from ostraka_server.node.surroundings import this_machine
from tests.e2e.harness import until
from tests.rigs.http2_client import connect
from tests.simulation.stack.helpers.access_setup import CHANGE_POLICY, new_user, token_of
from tests.simulation.stack.simulator import cluster as simulated

ETCD_PREFIX = b"etcd/"


def real_node(directory: Path, **settings: Any) -> Node:
    """Return a cluster of one node, which has not started yet. It chooses free ports unless `settings` name them."""
    free = Address(HOST, 0)
    (like,) = simulated.configs(1, simulated.STORE, simulated.LIMITS, simulated.LOG, simulated.PAXOS)
    addresses = {f"{use}_{port}": free for use in ("listen", "advertise") for port in ("client", "replica", "http")}
    settings = {**addresses, "listen_etcd": free, **settings}
    config = replace(like, data_dir=directory, members=(Member("n1", free, free),), reflection=True, **settings)
    return Node(config, this_machine(config, None))


def bearer(user: str | None) -> list[tuple[str, str]]:
    """Return the metadata with the token of a user, which both APIs accept."""
    return [] if user is None else [("authorization", f"Bearer {token_of(user)}")]


@asynccontextmanager
async def guarded_node(directory: Path, *changes: access.PolicyChange) -> AsyncIterator[Config]:
    """Run a node with access control and etcd's API. Its policy has the admin `root`, and then `changes`."""
    root = new_user("root", [access.AccessGrant(permission=access.ADMIN)])
    policy = access.ChangePolicyRequest(changes=[*root, *changes, {"set_mode": access.ACCESS_ON}])
    with reserved(2) as (client, etcd):
        address = Address(HOST, client)
        node = real_node(directory, listen_client=address, listen_etcd=Address(HOST, etcd))
        running = asyncio.create_task(node.run(MachinePorts(node)))
        try:
            await _succeed(address, "/ostraka.v1.Cluster/Init", InitRequest())
            await _succeed(address, CHANGE_POLICY, policy)
            await _succeed(address, "/ostraka.v1.Cluster/EnableEtcd", EnableEtcdRequest(prefix=ETCD_PREFIX))
            yield node.config
        finally:
            node.stop()
            await running


async def _succeed(address: Address, path: str, request: Message) -> None:
    async def succeeds() -> bool:
        with suppress(ConnectionError):
            async with connect(address) as client:
                return (await client.call(path, request.SerializeToString(), bearer("root"))).status == 0
        return False

    await until(succeeds, path, 60)
