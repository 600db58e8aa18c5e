"""Calls beyond the window wait, and start in an order that is fair to their connections."""

import pytest

from ostraka.v1.common_pb2 import OVERLOADED
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.base.config import Limits
from ostraka_server.base.flow.budget import COST_MAX
from ostraka_server.replica.calls.call import Call, Caller
from ostraka_server.routing.gateway.admission import Admission
from ostraka_server.routing.gateway.distances import ROUND_TRIP_S_MAX, network_time_s
from ostraka_server.routing.gateway.pacing import RUNNING_CALLS_MIN, WINDOW_BYTES_MIN, Pacer
from ostraka_server.routing.gateway.routing import FIRST_LAYOUT, ShardDescriptor
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.replica.shard.calls import put

WINDOW_CALLS = 16
LARGE = put(value=bytes(WINDOW_BYTES_MIN // WINDOW_CALLS))


class Client(Caller):
    peer = ""

    def __init__(self, peer: str) -> None:
        self.peer = peer


class Node:
    """A pacer whose calls run until the test completes them."""

    def __init__(self, clock: VirtualClock, round_trip_s: float = 0.0, *, has_shards: bool = False, **limits) -> None:
        self.clock = clock
        self.running: list[Call] = []
        self.errors = []
        self.admission = Admission(Limits(**limits), lambda: has_shards)
        self.pacer = Pacer(
            "n1", self.admission, clock, wait_ms_max=5, round_trip_s=lambda _: round_trip_s, start=self.running.append
        )

    def submit(self, peer: str, command: Command = LARGE, count: int = 1, shard: int = 1, **flags) -> list[Call]:
        def ended(call: Call, reply: Reply) -> None:
            self.admission.release(shard, len(data))
            self.pacer.leave(call, has_succeeded=not reply.HasField("error"))
            if reply.HasField("error"):
                self.errors.append(reply.error)

        data, now = command.SerializeToString(), self.clock.now()
        calls = [Call(data, command, now + 4, id, received_at=now, ended=ended, **flags) for _ in range(count)]
        for call in calls:
            assert not self.admission.check_node(len(data)) and not self.admission.check_shard(shard)
            self.admission.admit(shard, len(data))
            call.client = Client(peer)
            if self.pacer.enter(call, shard):
                self.running.append(call)
        return calls

    async def complete(self, count: int = 1) -> None:
        for _ in range(count):
            self.running.pop(0).respond(Reply())
        await turns(2)


@virtual_time
async def test_connections_take_turns_and_keep_their_order(clock: VirtualClock) -> None:
    node = Node(clock)
    first, second = node.submit("a", count=100), node.submit("b", count=100)
    assert node.running == first[:WINDOW_CALLS]

    await node.complete(WINDOW_CALLS)
    assert node.running[:WINDOW_CALLS:2] == first[WINDOW_CALLS:][: WINDOW_CALLS // 2]
    assert node.running[1:WINDOW_CALLS:2] == second[: WINDOW_CALLS // 2]


@virtual_time
async def test_a_small_call_overtakes_the_large_ones_of_many_connections(clock: VirtualClock) -> None:
    node = Node(clock)
    for number in range(30):
        node.submit(f"large {number}", count=3)
    await node.complete()

    (small,) = node.submit("small", put())
    assert small in node.running


@virtual_time
async def test_a_small_call_does_not_overtake_the_calls_of_its_own_connection(clock: VirtualClock) -> None:
    node = Node(clock)
    calls = [*node.submit("a", count=WINDOW_CALLS + 1), *node.submit("a", put())]
    assert node.running == calls[:WINDOW_CALLS]


@virtual_time
async def test_small_calls_exceed_the_window_only_up_to_a_limit_and_starve_no_large_one(clock: VirtualClock) -> None:
    node = Node(clock)
    *_, waiting = node.submit("large", count=WINDOW_CALLS + 1)
    for number in range(100):
        node.submit(f"small {number}", put())
    assert len(node.running) == 64

    await node.complete(WINDOW_CALLS)
    assert waiting in node.running


@pytest.mark.parametrize("round_trip_s", [0.0, 0.12])
@virtual_time
async def test_the_window_settles_at_the_work_of_three_round_trips(clock: VirtualClock, round_trip_s: float) -> None:
    node = Node(clock, round_trip_s)
    node.submit("a", count=100)
    for _ in range(150):
        await clock.sleep(0.01)
        await node.complete()
        node.submit("a")

    assert len(node.running) == pytest.approx(WINDOW_CALLS + 3 * round_trip_s / 0.01, abs=1)
    assert node.pacer.fullness == pytest.approx(1, abs=0.1)
    assert not node.errors


@virtual_time
async def test_two_calls_of_any_size_run(clock: VirtualClock) -> None:
    node = Node(clock)
    node.submit("a", put(value=bytes(WINDOW_BYTES_MIN)), count=5)
    assert len(node.running) == RUNNING_CALLS_MIN


@pytest.mark.parametrize("other", [{"shard": 2}, {"forwarded": True}, {"command": Command(get={"key": b"k"})}])
@virtual_time
async def test_a_stalled_pipeline_leaves_the_others_a_fair_share(clock: VirtualClock, other: dict) -> None:
    node = Node(clock)
    node.submit("a", count=100)
    calls = node.submit("a", count=WINDOW_CALLS // 2, **other)
    assert node.running[WINDOW_CALLS:] == calls


@pytest.mark.parametrize("has_shards", [False, True])
@pytest.mark.parametrize("limit", [{"calls_in_flight_max": 200}, {"calls_in_flight_bytes_max": 12 << 20}])
@virtual_time
async def test_a_flood_leaves_space_for_other_connections(clock: VirtualClock, limit: dict, has_shards: bool) -> None:
    node = Node(clock, has_shards=has_shards, **limit)
    node.submit("flood", count=250)
    assert list(node.pacer.full_backlogs) == ["flood"]
    assert all(f"share of {next(iter(limit))} for this connection" in error.message for error in node.errors)

    (other,) = node.submit("other")
    await node.complete(2)
    assert other in node.running
    assert not node.pacer.full_backlogs


@virtual_time
async def test_calls_that_end_while_they_wait_never_start(clock: VirtualClock) -> None:
    node = Node(clock)
    node.submit("late", count=WINDOW_CALLS + 1)
    await clock.sleep(2.9)
    (cancelled,), (patient,) = node.submit("cancelled"), node.submit("patient")
    cancelled.respond(Reply())
    assert not node.errors

    await clock.sleep(0.2)
    assert [(each.detail.reason, each.detail.surely_not_done) for each in node.errors] == [(OVERLOADED, True)]
    await node.complete(WINDOW_CALLS)
    assert (node.running, node.pacer.waiting) == ([patient], 0)


@pytest.mark.parametrize(
    ("leader", "round_trips", "expected_s"),
    [
        ("n1", {"n2": 0.001, "n3": 0.12}, 0.001),
        ("n1", {"n3": 0.12}, 0.12),
        ("n3", {"n2": 0.001, "n3": 0.12}, 0.24),
        ("n1", {"n2": 4.0}, ROUND_TRIP_S_MAX),
        (None, {}, 0.0),
    ],
)
def test_the_network_time_covers_the_leader_and_its_nearest_majority(leader, round_trips, expected_s) -> None:
    shard = ShardDescriptor(FIRST_LAYOUT.shards[0], 1, ("n1", "n2", "n3"), leader)
    assert network_time_s("n1", shard, round_trips.get) == expected_s


@virtual_time
async def test_a_backlog_of_calls_that_end_immediately_is_spread_over_iterations(clock: VirtualClock) -> None:
    """Such calls never fill the window, for example if a full disk rejects them all."""
    node = Node(clock)
    node.submit("a", count=WINDOW_CALLS)
    node.submit("b")  # The small calls of this connection wait behind its large one.
    node.submit("b", put(), count=2 * COST_MAX - 1)
    node.pacer._start = lambda call: call.respond(Reply())

    node.running[0].respond(Reply())
    await turns(1)
    assert node.pacer.waiting == COST_MAX
    await turns(1)
    assert node.pacer.waiting == 0
