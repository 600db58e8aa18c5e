"""The router maps keys to shards while shards split and nodes learn the new layout at different times."""

from ostraka._core.routing.router import SYSTEM_SHARD, Router
from ostraka.errors import Status, to_wire
from ostraka.v1 import common_pb2 as pb
from tests.client.core.routing.layouts import MEMBERS, after, router_of, shard

WHOLE = [shard(1, b"", b"", 1)]
SPLIT = [shard(2, b"m", b"", 2), shard(1, b"", b"m", 1)]
SPLIT_AGAIN = [*SPLIT, shard(3, b"t", b"", 3)]


def router_with(*layouts: tuple[int, list]) -> Router:
    """Return a router that has received these numbered layouts in order."""
    router = router_of("a1:1")
    for number, shards in layouts:
        router.update(MEMBERS, shards, number)
    return router


def test_a_key_is_routed_to_its_shard() -> None:
    router = router_with((3, SPLIT_AGAIN))
    assert [router.shard_of(key) for key in (b"\0", b"lzz", b"m", b"t", b"\xff")] == [1, 1, 2, 3, 3]
    assert [router.pick(key, 0.0) for key in (b"a", b"n", b"z")] == ["a1:1", "a2:1", "a3:1"]


def test_an_older_layout_is_ignored_and_triggers_a_refresh() -> None:
    router = router_with((2, SPLIT))
    router.update(MEMBERS, WHOLE, 1)
    assert router.shard_of(b"z") == 2
    assert router.pick(b"z", 0.0) == "a2:1"
    assert router.stale
    router.update(MEMBERS, SPLIT_AGAIN, 3)
    assert router.shard_of(b"z") == 3
    assert not router.stale


def test_a_response_from_an_unexpected_shard_makes_the_layout_stale() -> None:
    router = router_with((1, WHOLE))
    router.record_leader_response(b"a", 1, "n1")
    assert not router.stale
    router.record_leader_response(b"z", 2, "n2")
    assert router.stale
    router.update(MEMBERS, SPLIT, 2)
    assert router.pick(b"z", 0.0) == "a2:1"
    assert router.pick(b"a", 0.0) == "a1:1"


def test_a_wrong_shard_error_causes_a_refresh_and_a_retry() -> None:
    router = router_with((1, WHOLE))
    wrong = to_wire(Status.UNAVAILABLE, "", reason=pb.WRONG_SHARD, surely_not_done=True)
    pause = after(router, wrong, "a1:1", write=True)
    assert isinstance(pause, float) and pause > 0
    assert router.stale


def test_the_first_keys_of_the_shards_are_in_order() -> None:
    assert router_with((3, SPLIT_AGAIN)).starts == [b"", b"m", b"t"]


def test_before_the_layout_is_known_one_shard_has_all_keys() -> None:
    router = router_of("a1:1")
    assert router.starts == [b""]
    assert router.shard_of(b"z") == router.shard_of(b"a") == SYSTEM_SHARD
    assert router.key_in(2) is None


def test_key_in_returns_the_first_key_of_a_shard() -> None:
    router = router_with((2, SPLIT))
    assert [router.key_in(number) for number in (1, 2, 3)] == [b"", b"m", None]
