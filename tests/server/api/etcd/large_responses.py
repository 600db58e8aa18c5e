"""Data and observations for the tests of responses that exceed a native page."""

from collections.abc import Callable
from random import Random
from typing import Any

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.api.etcd.keyspace import Keyspace
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls import errors
from tests.rigs.clocks import VirtualClock
from tests.rigs.node.stepped import SteppedNode
from tests.server.api.etcd.lone_services import Services

KEYS = 30
MIB = 1 << 20

TOO_LARGE: Reply = errors.too_large("the response is too large")


async def filled(clock: VirtualClock, page_bytes: int = 500, **limits: int) -> Services:
    """Return services with `KEYS` keys of about 100 bytes, whose order differs for each sort target."""
    node = SteppedNode(clock, Limits(key_bytes_max=100, value_bytes_max=100, range_response_bytes_max=page_bytes))
    services = Services(clock, node=node, **limits)
    random = Random(1)
    for number in random.sample(range(KEYS), KEYS) + random.choices(range(KEYS), k=KEYS):
        await services.put(b"%02d" % number, bytes([random.randrange(9)]) * 100)
    return services


def after_each_command(services: Services, action: Callable[[], object]) -> None:
    """Call `action` between the pages of a read."""
    execute = services.keyspace.execute

    async def execute_and_act(*arguments: Any, **options: Any) -> Any:
        reply = await execute(*arguments, **options)
        action()
        return reply

    services.keyspace.execute = execute_and_act


def is_unused(keyspace: Keyspace) -> bool:
    pools = keyspace.memory.ordinary, keyspace.memory.huge
    return all(pool.free == pool.capacity and not pool.waiting for pool in pools)
