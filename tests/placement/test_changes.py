"""The validation of requests to add, replace and remove nodes."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from ostraka_server.membership.directory import DIRECTORY_BYTES_MAX, NodeRecord, State
from ostraka_server.peers.hellos import HELLO_BYTES_MAX
from ostraka_server.placement.changes import Cause, Change, Changes, Rejection
from tests.placement.model import Model

Request = Callable[[Changes], Change]


def rejection(model: Model, request: Request) -> Rejection:
    with pytest.raises(Rejection) as raised:
        request(model.changes)
    return raised.value


BAD_REQUESTS: list[tuple[Request, Cause, str]] = [
    (lambda c: c.add(""), Cause.INVALID, "a node name is missing"),
    (lambda c: c.replace("", "n4"), Cause.INVALID, "a node name is missing"),
    (lambda c: c.remove([]), Cause.INVALID, "a node name is missing"),
    (lambda c: c.remove(["n1", "n1"]), Cause.INVALID, "more than once"),
    (lambda c: c.add("n" * 100_000), Cause.INVALID, "is not a valid node name"),
    (lambda c: c.replace("n1", "n4\n"), Cause.INVALID, "is not a valid node name"),
    (lambda c: c.add("n9"), Cause.NOT_READY, "`ostraka serve --node n9 --join n1:7501`"),
    (lambda c: c.add("n1"), Cause.CONFLICT, "the name n1 is taken"),
    (lambda c: c.add("n2"), Cause.CONFLICT, "run `ostraka node replace n2`"),
    (lambda c: c.add("foreign"), Cause.NOT_READY, "cannot be admitted: it belongs to another cluster"),
    (lambda c: c.add("small"), Cause.NOT_READY, "2,999 bytes of free disk space beyond its reserve, but needs 3,000"),
    (lambda c: c.replace("n9", "n4"), Cause.UNKNOWN_NODE, "use one of n1, n2, n3"),
    (lambda c: c.replace("n1"), Cause.NOT_READY, "no node named 'n1' is waiting to join"),
    (lambda c: c.replace("n1", "n3"), Cause.CONFLICT, "run `ostraka node remove n1`"),
    (lambda c: c.replace("n2"), Cause.NOT_READY, "its name is in use"),
    (lambda c: c.replace("n1", "small"), Cause.NOT_READY, "enlarge the volume"),
    (lambda c: c.remove(["n1", "n9"]), Cause.UNKNOWN_NODE, "no node named 'n9'"),
    (lambda c: c.remove(["n4"]), Cause.UNKNOWN_NODE, "is pending"),
    (lambda c: c.remove(["n1"]), Cause.CONFLICT, "too few nodes would remain (2)"),
    (lambda c: c.cancel(["n9"]), Cause.UNKNOWN_NODE, "no node named 'n9'"),
]


@pytest.mark.parametrize(("request_", "cause", "text"), BAD_REQUESTS, ids=range(len(BAD_REQUESTS)))
def test_a_bad_request_is_rejected_with_its_remedy(request_: Request, cause: Cause, text: str) -> None:
    model = Model(3)
    model.start("n4")
    model.start("n2", problem="its name is in use")
    model.start("foreign", problem="it belongs to another cluster")
    model.start("small", free_bytes=2999)
    rejected = rejection(model, request_)
    assert rejected.cause is cause
    assert text in str(rejected)[:500]


def test_the_last_node_cannot_be_removed_but_the_learner_of_two_nodes_can() -> None:
    model = Model(1)
    assert "too few nodes" in str(rejection(model, lambda c: c.remove(["n1"])))
    model.add("n2")
    model.store(model.changes.remove(["n2"]))
    model.settle()
    assert [node.name for node in model.directory.admitted] == ["n1"]


@pytest.mark.parametrize("request_", [lambda c: c.remove(["n1"]), lambda c: c.replace("n1", "n5")])
def test_no_node_leaves_while_a_group_has_no_quorum(request_: Request) -> None:
    model = Model(3)
    model.add("n4")
    model.start("n5")
    model.kill("n1", "n2")
    assert "no quorum, because n1, n2 of the voters" in str(rejection(model, request_))


def test_the_notices_of_a_wiped_node_do_not_count_towards_a_quorum() -> None:
    model = Model(3)
    model.kill("n2")
    model.start("n1")
    assert "no quorum" in str(rejection(model, lambda c: c.replace("n1")))


def test_a_removal_needs_a_live_node_with_enough_space_to_take_the_votes() -> None:
    model = Model(3)
    model.add("n4")
    model.copying.add(model.id_of("n4"))
    model.free_bytes[model.id_of("n4")] = 10
    assert "node n4 has 10 bytes" in str(rejection(model, lambda c: c.remove(["n1"])))
    model.kill("n4")
    assert "node n4 is unreachable" in str(rejection(model, lambda c: c.remove(["n1"])))


@pytest.mark.parametrize(
    "request_",
    [lambda c: c.add("n5"), lambda c: c.replace("n1", "n5"), lambda c: c.replace("n2"), lambda c: c.remove(["n1"])],
)
def test_a_repeated_request_changes_nothing_during_and_after_the_change(request_: Request) -> None:
    model = Model(3)
    model.add("n4")
    model.start("n5")
    model.start("n2")
    first = model.store(request_(model.changes))
    during = request_(model.changes)
    assert (during.directory, during.joining, during.leaving) == (model.directory, first.joining, first.leaving)
    assert len(during.moves) == len(first.moves) > 0
    model.settle()
    after = request_(model.changes)
    assert (after.directory, after.joining, after.leaving) == (model.directory, first.joining, first.leaving)
    assert not after.moves


def test_a_node_that_is_lost_again_is_not_reported_as_replaced() -> None:
    model = Model(3)
    model.start("n1")
    model.store(model.changes.replace("n1"))
    model.settle()
    model.kill("n1")
    assert "is waiting to join" in str(rejection(model, lambda c: c.replace("n1")))


@pytest.mark.parametrize(
    "request_", [lambda c: c.remove(["n2"]), lambda c: c.replace("n2", "n6"), lambda c: c.replace("n1", "n6")]
)
def test_a_second_change_is_rejected_while_a_node_is_leaving(request_: Request) -> None:
    model = Model(3)
    model.add("n4")
    model.start("n5")
    model.start("n6")
    model.store(model.changes.replace("n1", "n5"))
    assert "the replacement of n1 by n5 is in progress" in str(rejection(model, request_))


@pytest.mark.parametrize(("second", "third"), [("n4", "n5"), ("n1", "n1")])
def test_a_successor_that_fails_halfway_can_itself_be_replaced(second: str, third: str) -> None:
    model = Model(3)
    model.start(second)
    model.store(model.changes.replace("n1", second))
    model.seal(model.due()[0])
    model.kill(second)
    model.start(third)
    assert len(model.store(model.changes.replace(second, third)).leaving) == 2
    model.settle()
    assert len(model.directory.in_state(State.REMOVED)) == 2
    assert all(model.id_of(third) in voters for voters in model.voters.values())


def test_a_removal_can_be_cancelled_until_it_is_complete() -> None:
    model = Model(3)
    model.add("n4")
    model.store(model.changes.remove(["n1"]))
    model.seal(model.due()[0])
    model.store(model.changes.cancel(["n1"]))
    assert model.settle() == 0
    assert model.changes.cancel(["n1"]).directory == model.directory
    model.store(model.changes.remove(["n1"]))
    model.settle()
    assert "already been removed" in str(rejection(model, lambda c: c.cancel(["n1"])))


def test_a_replacement_under_one_name_cannot_be_cancelled() -> None:
    model = Model(3)
    model.start("n1")
    model.store(model.changes.replace("n1"))
    assert "cannot be cancelled" in str(rejection(model, lambda c: c.cancel(["n1"])))


def test_a_change_warns_of_fewer_zones() -> None:
    model = Model(3, zones="abc")
    model.start("n4", zone="a")
    assert not model.changes.replace("n1", "n4").warnings
    (warning,) = model.changes.replace("n3", "n4").warnings
    assert "use a new node in zone c" in warning


def test_a_change_warns_of_a_single_voter_and_of_founders_without_join() -> None:
    model = Model(1)
    model.with_join.clear()
    model.start("n2")
    without_join, single_voter = model.changes.add("n2").warnings
    assert "set `join`" in without_join
    assert "add a third node" in single_voter


def test_no_node_is_admitted_once_the_directory_would_outgrow_a_hello() -> None:
    model = Model(3)
    removed = (NodeRecord(n, 10**6 + n, "n" * 63, state=State.REMOVED) for n in range(2000, 2000 + 3500))
    model.directory = model.directory.with_nodes(*removed)
    assert DIRECTORY_BYTES_MAX < len(model.directory.encode()) < HELLO_BYTES_MAX / 3
    model.start("n4")
    for request in (lambda c: c.add("n4"), lambda c: c.replace("n1", "n4")):
        assert "the node directory is full" in str(rejection(model, request))


def test_a_resumed_replacement_waits_for_every_node_that_the_new_node_succeeds() -> None:
    model = Model(3)
    model.start("n4")
    model.store(model.changes.replace("n1", "n4"))
    model.kill("n4")
    model.start("n5")
    first = model.store(model.changes.replace("n4", "n5"))
    assert model.view().names(model.changes.replace("n4", "n5").leaving) == ["n1", "n4"]
    assert model.view().names(first.leaving) == ["n1", "n4"]


def test_the_remedy_for_removing_a_failed_successor_works() -> None:
    model = Model(3)
    model.start("n4")
    model.store(model.changes.replace("n1", "n4"))
    model.kill("n4")
    assert "`ostraka node remove --cancel n1`" in str(rejection(model, lambda c: c.remove(["n4"])))
    model.store(model.changes.cancel(["n1"]))
    model.store(model.changes.remove(["n4"]))
    model.settle()
    assert [node.name for node in model.directory.admitted] == ["n1", "n2", "n3"]
