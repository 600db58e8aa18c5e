"""Flows share a queue by the cost of their items."""

from ostraka_server.base.flow.fair_queue import FairQueue


def test_connections_take_turns_in_a_fair_queue() -> None:
    queue = FairQueue[str]()
    for item in "a1", "a2", "a3", "a4", "b1", "b2", "c1":
        queue.add(item[0], item)
    queue.discard("a", "a2")
    assert queue.first == "a1"
    assert [queue.pop() for _ in range(6)] == ["a1", "b1", "c1", "a3", "b2", "a4"] and not queue


def test_flows_get_equal_shares_of_the_cost():
    queue = FairQueue[str]()
    for number in range(20):
        queue.add("large", f"L{number}", cost=4)
        queue.add("small", f"s{number}")
    assert "".join(queue.pop()[0] for _ in range(10)) == "sssLssssLs"


def test_a_stream_of_new_flows_does_not_starve_a_large_item():
    queue = FairQueue[object]()
    queue.add("large", "large", cost=10)
    served = []
    for number in range(21):
        queue.add(number, number)
        served.append(queue.pop())
    assert "large" in served[10:]
