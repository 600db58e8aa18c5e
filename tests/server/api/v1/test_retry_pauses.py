"""The pauses between the attempts of requests that a node retries on behalf of a client."""

from itertools import pairwise
from random import Random
from typing import Any

import pytest

from ostraka.errors import Overloaded
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.lease_pb2 import RevokeRequest
from ostraka.v1.watch_pb2 import ChangesRequest
from ostraka_server.api.v1.watch_service import _GatewaySource
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.routing.gateway.leases import _GatewayShards
from tests.rigs.clocks import VirtualClock, virtual_time

REVOKE = Command(revoke=RevokeRequest(key=b"k", lease=1))


class RejectingGateway(Gateway):
    """Rejects the first four commands, and records when each command arrived."""

    def __init__(self, clock: VirtualClock, condition: Condition) -> None:
        super().__init__(node="n1", limits=Limits(), clock=clock, random=Random(1))
        self.times: list[float] = []
        self._error = condition.reply("try again later")

    def submit(self, command: bytes, timeout_ms: int, on_reply: Any, **options: Any) -> None:
        self.times.append(self._clock.now())
        on_reply(self._error if len(self.times) <= 4 else Reply())

    def assert_jittered_pauses(self, least_s: float) -> None:
        pauses = {round(later - earlier, 6) for earlier, later in pairwise(self.times[:5])}
        assert len(pauses) == 4 and least_s <= min(pauses) and max(pauses) <= 1.5 * least_s


@virtual_time
async def test_a_running_watch_waits_as_long_as_an_overload_error_asks(clock: VirtualClock) -> None:
    gateway = RejectingGateway(clock, Condition.TOO_MANY_WATCHES)
    await _GatewaySource(gateway, Limits(), clock).follow(Command(changes=ChangesRequest(key=b"k", after=1)))
    gateway.assert_jittered_pauses(0.2)


@virtual_time
async def test_a_lease_command_waits_as_long_as_a_leaderless_shard_asks(clock: VirtualClock) -> None:
    gateway = RejectingGateway(clock, Condition.NO_LEADER)
    await _GatewayShards(gateway, clock, None).write(REVOKE, b"k")
    gateway.assert_jittered_pauses(0.1)


@virtual_time
async def test_a_lease_command_does_not_wait_out_a_long_overload(clock: VirtualClock) -> None:
    gateway = RejectingGateway(clock, Condition.DISK_LOW)
    with pytest.raises(Overloaded):
        await _GatewayShards(gateway, clock, None).write(REVOKE, b"k")
    assert gateway.times == [clock.now()]
