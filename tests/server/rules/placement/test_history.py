"""The timing rules of placement: dead and flapping nodes, stuck moves and cooldowns."""

import pytest

from ostraka_server.base.config.sections import Placement
from ostraka_server.rules.placement.history import AVOID_S, COOLDOWN_S, RETRY_S, STUCK_S, MoveHistory, NodeHistory
from ostraka_server.wire.membership_pb2 import Observations
from tests.server.rules.placement.model import Model

NODES = {1, 2, 3, 4}


class Observer:
    def __init__(self, dead_after_ms: int = 60_000) -> None:
        self.now = 0.0
        self._history = NodeHistory(Placement(dead_after_ms=dead_after_ms))

    def watch(self, seconds: int, *, down: set[int], reports: tuple[Observations, ...] = ()) -> Observations:
        for _ in range(seconds):
            self.now += 1
            observed = self._history.observe(NODES, NODES - down, self.now, reports)
        return observed


def test_a_node_is_silent_only_after_an_uninterrupted_absence() -> None:
    observer = Observer()
    assert not observer.watch(60, down={4}).silent
    observer.watch(1, down=set())
    assert not observer.watch(60, down={4}).silent
    assert observer.watch(1, down={4}).silent == [4]
    assert not Observer(dead_after_ms=0).watch(1000, down={4}).silent


def test_silence_does_not_count_while_the_observer_is_frozen_or_lacks_a_majority() -> None:
    observer = Observer()
    observer.watch(1, down={4})
    observer.now += 1000
    assert not observer.watch(1, down={4}).silent
    assert not observer.watch(1000, down={3, 4}).silent
    assert not observer.watch(57, down={4}).silent
    assert observer.watch(1, down={4}).silent == [4]
    assert observer.watch(61, down={3, 4}).silent == [3, 4], "a dead node no longer counts against the majority"


def test_the_short_absence_of_a_second_node_only_pauses_the_silence() -> None:
    observer = Observer()
    for _ in range(4):
        assert not observer.watch(15, down={4}).silent
        assert not observer.watch(6, down={3, 4}).silent
    assert observer.watch(1, down={4}).silent == [4]


def test_a_restarted_node_continues_from_the_shortest_silence_that_the_others_report() -> None:
    long, short = (Observer().watch(seconds + 1, down={4}) for seconds in (100, 50))
    in_contact = Observations()
    assert Observer().watch(1, down={4}, reports=(long, short)).silence_ms == [50_000]
    assert Observer().watch(1, down={4}, reports=(long, in_contact)).silence_ms == [0]
    witness = Observer()
    witness.watch(1, down=set())
    assert witness.watch(1, down={4}, reports=(long,)).silence_ms == [0], "its own contact is more recent"


def test_a_comparison_of_rows_is_progress() -> None:
    model, history = growing()
    notices = model.notices()
    copy = notices[model.id_of("n4")].replicas.add(group=1, has_store=True)
    for step in range(3):
        copy.compared_keys = step
        assert history.supervise(model.view(notices), model.requested, step * (STUCK_S + 1))[1] == []


def test_the_creation_of_a_snapshot_is_progress() -> None:
    model, history = growing()
    notices = model.notices()
    source = next(each for each in notices[model.id_of("n1")].replicas if each.group == 1)
    for step in range(3):
        source.creating_snapshot_s = step
        assert history.supervise(model.view(notices), model.requested, step * (STUCK_S + 1))[1] == []


def test_a_node_is_unstable_after_it_returns_but_not_after_it_first_appears() -> None:
    observer = Observer()
    observer.watch(3, down={4})
    assert not observer.watch(1, down=set()).unstable
    observer.watch(1, down={4})
    assert observer.watch(29, down=set()).unstable == [4]
    assert not observer.watch(1, down=set()).unstable


def growing() -> tuple[Model, MoveHistory]:
    model = Model(3)
    model.add("n4")
    model.requested = model.due()
    return model, MoveHistory(Placement())


@pytest.mark.parametrize("is_copied", [False, True])
def test_a_move_is_abandoned_once_its_copy_stops_advancing(is_copied: bool) -> None:
    model, history = growing()
    target, notices = model.id_of("n4"), model.notices()
    copy = notices[target].replicas.add(group=1, has_store=is_copied)
    history.supervise(model.view(notices), model.requested, 0.0)
    copy.received_bytes = copy.applied_slot = 1  # A current copy that only follows the log is not progress.
    continued, abandoned = history.supervise(model.view(notices), model.requested, now := STUCK_S + 1)
    if not is_copied:
        assert (continued, abandoned) == (model.requested, [])
        continued, abandoned = history.supervise(model.view(notices), model.requested, now := 2 * now)
    assert (continued, abandoned) == ([], model.requested)
    for later_s, expected in (0, ([target], [1])), (RETRY_S, ([target], [])), (AVOID_S, ([], [])):
        history.supervise(model.view(), [], now + later_s)
        assert (history.observations.avoided, history.observations.stalled) == expected


def test_a_large_shard_has_more_time_to_show_progress() -> None:
    model, history = growing()
    model.sizes[1] = 100 * Placement().copy_bytes_per_s
    for now, abandoned in (0.0, []), (STUCK_S + 99, []), (STUCK_S + 100, model.requested):
        assert history.supervise(model.view(), model.requested, now)[1] == abandoned


@pytest.mark.parametrize("ends_by", ["time", "command"])
def test_a_departure_is_remembered_until_the_cooldown_ends_or_the_directory_changes(ends_by: str) -> None:
    model, history = growing()
    history.supervise(model.view(), model.requested, 0.0)
    history.supervise(model.view(), [], COOLDOWN_S - 1)
    assert [(each.group, each.node) for each in history.observations.departures] == [(1, model.id_of("n3"))]
    if ends_by == "command":
        model.add("n5")
    history.supervise(model.view(), [], COOLDOWN_S - (ends_by == "command"))
    assert not history.observations.departures
