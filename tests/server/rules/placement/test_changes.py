"""The validation of requests to change the nodes and the placement."""

from collections.abc import Callable

import pytest

from ostraka_server.routing.peers.admission.hellos import HELLO_BYTES_MAX
from ostraka_server.rules.membership.directory import DIRECTORY_BYTES_MAX, Directory, NodeRecord, State
from ostraka_server.rules.placement.changes import Cause, Change, Changes, Rejection
from tests.server.rules.placement.model import RESERVE_BYTES, STORE_BYTES, Model

type Request = Callable[[Changes], Change]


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
    (lambda c: c.replace("n9", "n4"), Cause.UNKNOWN_NODE, "use one of n1, n2, n3"),
    (lambda c: c.replace("n1"), Cause.NOT_READY, "no node named 'n1' is waiting to join"),
    (lambda c: c.replace("n1", "n3"), Cause.CONFLICT, "run `ostraka node remove n1`"),
    (lambda c: c.replace("n2"), Cause.NOT_READY, "its name is in use"),
    (lambda c: c.replace("n1", "small"), Cause.NOT_READY, "node small needs 501 more bytes of free disk space"),
    (lambda c: c.remove(["n1", "n9"]), Cause.UNKNOWN_NODE, "no node named 'n9'"),
    (lambda c: c.remove(["n4"]), Cause.UNKNOWN_NODE, "is pending"),
    (lambda c: c.remove(["n1"]), Cause.CONFLICT, "too few nodes would remain (2)"),
    (lambda c: c.cancel(["n9"]), Cause.UNKNOWN_NODE, "no node named 'n9'"),
    (lambda c: c.drain(""), Cause.INVALID, "a node name is missing"),
    (lambda c: c.drain("n9"), Cause.UNKNOWN_NODE, "no node named 'n9'"),
    (lambda c: c.drain("n1", 2**64 - 1), Cause.INVALID, "at most 7 days"),
    (lambda c: c.undrain("n4"), Cause.UNKNOWN_NODE, "is pending"),
    (lambda c: c.move(1, "n1", "n1"), Cause.INVALID, "more than once"),
    (lambda c: c.move(9, "n1", "n2"), Cause.UNKNOWN_SHARD, "no shard 9: see `ostraka shards`"),
    (lambda c: c.move(1, "n1", "n2"), Cause.CONFLICT, "node n2 already has a replica of shard 1"),
    (lambda c: c.move(1, "n1", "n4"), Cause.UNKNOWN_NODE, "run `ostraka node add n4`"),
    (lambda c: c.configure(0), Cause.INVALID, "must be 1, 3, 5 or 7, not 0"),
    (lambda c: c.configure(2, allow_lower=True), Cause.INVALID, "must be 1, 3, 5 or 7, not 2"),
    (lambda c: c.configure(5), Cause.CONFLICT, "needs 5 active nodes, but the cluster has 3"),
    (lambda c: c.configure(1, paused=True), Cause.CONFLICT, "confirm it with --yes"),
]


@pytest.mark.deep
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
    message = str(rejection(model, request_))
    assert "no quorum, because n1, n2 of the voters" in message
    assert "`ostraka recover --lost n1 n2`" in message


def test_the_notices_of_a_wiped_node_do_not_count_towards_a_quorum() -> None:
    model = Model(3)
    model.kill("n2")
    model.start("n1")
    assert "no quorum" in str(rejection(model, lambda c: c.replace("n1")))


def test_a_removal_needs_a_live_node_with_enough_space_to_take_the_votes() -> None:
    model = Model(3)
    model.add("n4")
    model.disk_bytes[model.id_of("n4")] = RESERVE_BYTES + 2 * STORE_BYTES - 10
    assert "node n4 needs 10 more bytes" in str(rejection(model, lambda c: c.remove(["n1"])))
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
    model.settle()
    assert model.replicas()["n1"] > 0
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


def test_a_change_warns_of_a_single_voter() -> None:
    model = Model(1)
    model.start("n2")
    (single_voter,) = model.changes.add("n2").warnings
    assert "add a third node" in single_voter


@pytest.mark.deep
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


def six_nodes() -> Model:
    """Return a balanced cluster in which n1, n2 and n3 have shard 1, and the other nodes have shard 2."""
    model = Model(6, factor=3)
    model.place(0, "n1 n2 n3 n4 n5")
    model.place(1, "n1 n2 n3")
    model.place(2, "n4 n5 n6")
    return model


def test_a_successor_needs_space_only_for_the_replicas_of_the_old_node() -> None:
    model = six_nodes()
    model.start("n7", free_bytes=RESERVE_BYTES + 2 * STORE_BYTES)
    model.store(model.changes.replace("n6", "n7"))
    model.settle()
    assert model.voter_names(2) == ["n4", "n5", "n7"]


def test_no_node_leaves_and_no_replica_moves_while_no_replica_of_a_shard_is_reachable() -> None:
    model = six_nodes()
    model.kill("n4", "n5", "n6")
    for request in (lambda c: c.remove(["n6"]), lambda c: c.move(2, "n6", "n1")):
        assert "shard 2 cannot be changed: no reachable node has a replica" in str(rejection(model, request))


@pytest.mark.parametrize(
    ("cause", "text"),
    [("shards", "too few shards (1)"), ("space", "enlarge the volume"), ("pause", "--resume"), ("down", "unreachable")],
)
def test_adding_a_node_says_why_it_gets_no_shard(cause: str, text: str) -> None:
    model = Model(3, shards=1 if cause == "shards" else 4)
    model.start("n4", free_bytes=STORE_BYTES if cause == "space" else None)
    model.store(model.changes.configure(paused=cause == "pause"))
    model.kill(*["n3"] * (cause == "down"))
    (warning,) = model.changes.add("n4").warnings
    assert warning.startswith("node n4 gets no shard")
    assert text in warning


@pytest.mark.parametrize("other", ["down", "drained"])
def test_a_drain_that_would_cost_a_quorum_names_the_group(other: str) -> None:
    model = six_nodes()
    if other == "down":
        model.kill("n6")
    else:
        model.store(model.changes.drain("n6"))
    assert "cost shard 2 its quorum: first start or undrain n6" in str(rejection(model, lambda c: c.drain("n5")))
    assert model.changes.drain("n1").directory.occupants["n1"].is_drained


def test_a_drain_considers_the_voters_of_a_running_move_and_a_single_voter() -> None:
    model = six_nodes()
    model.store(model.changes.move(2, "n4", "n1"))
    model.requested = model.due()
    model.kill("n6")
    assert "cost shard 2 its quorum" in str(rejection(model, lambda c: c.drain("n1")))
    assert "at least three voters" in str(rejection(Model(1), lambda c: c.drain("n1")))


def test_repeating_a_drain_starts_it_again_and_repeating_an_undrain_changes_nothing() -> None:
    model = Model(3)
    assert model.store(model.changes.drain("n1")).directory.occupants["n1"].drain_ms == 3_600_000
    node = model.store(model.changes.drain("n1", 5000)).directory.occupants["n1"]
    assert (node.drain_ms, node.changed_in) == (5000, 3)
    assert not model.store(model.changes.undrain("n1")).directory.occupants["n1"].is_drained
    assert model.changes.undrain("n1").directory == model.directory


@pytest.mark.parametrize(
    ("flaw", "text"),
    [
        ("source", "node n5 has no replica of shard 1: move it from one of n1, n2, n3"),
        ("leaving", "node n6 is leaving"),
        ("down", "node n6 is unreachable"),
        ("drained", "`ostraka node undrain n6`"),
        ("full", "node n6 needs 1 more bytes"),
        ("no quorum", "`ostraka recover --lost n2 n3`"),
        ("requested", "shard 1 is already moving"),
        ("due for repair", "shard 1 is already moving"),
    ],
)
def test_an_impossible_move_is_rejected(flaw: str, text: str) -> None:
    model = six_nodes()
    flaws = {
        "source": lambda: None,
        "leaving": lambda: model.store(model.changes.remove(["n6"])),
        "down": lambda: model.kill("n6"),
        "drained": lambda: model.store(model.changes.drain("n6")),
        "full": lambda: model.disk_bytes.update({model.id_of("n6"): RESERVE_BYTES + 2 * STORE_BYTES - 1}),
        "no quorum": lambda: model.kill("n2", "n3"),
        "requested": lambda: model.store(model.changes.move(1, "n2", "n4")),
        "due for repair": lambda: model.kill("n2", for_long=True),
    }
    flaws[flaw]()
    assert text in str(rejection(model, lambda c: c.move(1, "n5" if flaw == "source" else "n1", "n6")))


def test_a_requested_move_is_idempotent_and_is_not_undone_by_balancing() -> None:
    model = six_nodes()
    model.store(model.changes.move(1, "n1", "n6"))
    assert model.changes.move(1, "n1", "n6").directory == model.directory
    model.settle()
    assert model.changes.move(1, "n1", "n6").directory == model.directory
    assert (model.voter_names(1), model.voter_names(2)) == (["n2", "n3", "n6"], ["n1", "n4", "n5"])
    model.store(model.changes.move(1, "n6", "n1"))
    model.settle()
    assert model.voter_names(1) == ["n1", "n2", "n3"]


def test_a_move_into_a_used_zone_warns() -> None:
    model = Model(4, shards=1, zones="abca", factor=3)
    model.place(1, "n1 n2 n3")
    (warning,) = model.changes.move(1, "n3", "n4").warnings
    assert "fewer zones" in warning


def test_the_factor_can_be_raised_and_lowered() -> None:
    model = six_nodes()
    for factor in (5, 1, 3):
        model.store(model.changes.configure(factor, allow_lower=True))
        assert model.changes.configure(factor).directory == model.directory
        model.settle()
        assert [len(voters) for voters in model.voters.values()] == [5, factor, factor]


def test_raising_the_factor_warns_if_it_cannot_be_reached() -> None:
    model = six_nodes()
    model.disk_bytes = dict.fromkeys(model.view().nodes, RESERVE_BYTES + STORE_BYTES)
    (warning,) = model.changes.configure(5).warnings
    assert warning.startswith("2 of the moves cannot start")


def test_drains_pauses_and_requested_moves_are_stored() -> None:
    model = six_nodes()
    for request in (lambda c: c.drain("n2"), lambda c: c.move(1, "n1", "n6"), lambda c: c.configure(paused=True)):
        model.store(request(model.changes))
        assert Directory.decode(model.directory.encode()) == model.directory
