"""Calls etcd's methods through the gRPC handlers of a simulated cluster that was started with `etcd=True`."""

from typing import Any

from google.protobuf.message import Message

from ostraka.v1.exchange_pb2 import Error
from ostraka_server.api.etcd.errors import Known
from tests.simulation.stack.helpers.placement import sharded
from tests.simulation.stack.helpers.rpcs import call
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.streams import Credentials

PREFIX = b"e/"

ANONYMOUS = Credentials()


async def enable(cluster: Cluster) -> tuple[SimulatedClient, int]:
    """Enable the API, and wait until its shard is placed. Return a native client and the number of the shard."""
    client = await sharded(cluster)
    shard = (await client.enable_etcd(PREFIX)).shard
    await sharded(cluster, paused=True)
    await cluster.until(lambda: all(host.up.node.etcd_prefix for host in cluster.alive), 5.0)
    return client, shard


async def etcd_call(host: Host, name: str, request: Message, credentials: Credentials = ANONYMOUS) -> Any:
    """Call a method of `etcdserverpb`, such as "KV/Put", and return its first response or its `Error`."""
    return await call(host, f"/etcdserverpb.{name}", request, credentials)


def is_error(result: Any, known: Known) -> bool:
    """Return whether an RPC has failed with exactly this status code and message."""
    return isinstance(result, Error) and (result.code, result.message) == (known.code, known.message)
