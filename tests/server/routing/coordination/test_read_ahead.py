"""A listing over many shards needs few round trips, and requests few parts that it does not use."""

from types import SimpleNamespace
from typing import Any

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.routing.coordination.scatter import Scatter
from ostraka_server.rules.commands.table import RANGE
from tests.rigs.clocks import VirtualClock, virtual_time


@virtual_time
async def test_parts_are_taken_in_order_while_later_ones_are_in_flight(clock: VirtualClock) -> None:
    sent, taken = list[int](), list[int]()

    async def send(number: int) -> Reply:
        sent.append(number)
        await clock.sleep(1)
        return Reply(range={"count": number})

    def take(response: Any) -> bool:
        taken.append(response.count)
        return len(taken) < wanted

    scatter: Any = SimpleNamespace(send=send, call=SimpleNamespace(spec=RANGE))
    for wanted, sent_max in ((1, 1), (4, 8), (128, 128)):
        began, sent[:], taken[:] = clock.now(), [], []
        await Scatter.in_order(scatter, range(128), take)
        assert taken == list(range(wanted)) and len(sent) <= sent_max
        assert clock.now() - began <= 10
