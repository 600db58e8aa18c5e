"""The times of a shard's changes give its exact state at every time that they claim to know."""

from random import Random

import pytest

from ostraka_server.rules.machine.mvcc import timeline as module
from ostraka_server.rules.machine.mvcc.timeline import SECOND, Late, State, Timeline

BEGIN_MS = 1_800_000_000_000


class History:
    """A timeline with random changes, a third of which are late, and the complete list of those changes."""

    def __init__(self, seed: int, changes: int) -> None:
        random = Random(seed)
        self.timeline = Timeline()
        self.records: dict[bytes, bytes] = {}
        self.times: list[int] = []
        self.late: list[Late] = []
        wall_ms = BEGIN_MS
        for revision in range(2, changes + 2):
            wall_ms += random.choice((0, 3, 300, 900, 2500))
            self.timeline.advance(wall_ms, 0)
            self.times.append(self.timeline.now)
            if random.random() < 0.3:
                time = self.timeline.now - random.choice((1, 5000, 2 * SECOND))
                self.late.append(Late(b"%d" % revision, b"", time, revision))
                self.timeline.note_resolved(time, revision, [(b"%d" % revision, b"")])
            self.timeline.note_change(revision - 1, wall_ms)
            if random.random() < 0.1:
                self.flush()
        self.revision = changes + 1
        self.probes = [time + offset for time in self.times for offset in (-1, 0, 1000)]

    def flush(self) -> Timeline:
        """Save the changes, and return a timeline that is loaded from the records."""
        self.records = {name: data for name, data in {**self.records, **self.timeline.changed()}.items() if data}
        loaded = Timeline()
        loaded.load(self.records)
        return loaded

    def state_at(self, time: int) -> State:
        revision = 1 + sum(changed <= time for changed in self.times)
        return State(revision, [late for late in self.late if late.time <= time and late.revision > revision])


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"SPANS_MAX": 32, "LATE_MAX": 8, "RECENT_CHANGES_MAX": 40, "RECENT_LATE_MAX": 10}.items():
        monkeypatch.setattr(module, name, value)


def assert_same(found: State, expected: State) -> None:
    assert (found.revision, list(found.late)) == expected


def test_a_time_of_the_past_is_off_by_less_than_a_second() -> None:
    history = History(seed=0, changes=100)
    for time in history.probes:
        known = history.timeline.last_known_time(time)
        assert time - SECOND <= known <= time
        assert_same(history.timeline.past_state(known, history.revision), history.state_at(known))


@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize("seed", range(3))
def test_merged_spans_are_exact_at_their_ends_and_survive_a_restart(seed: int) -> None:
    history = History(seed, changes=200)
    loaded = history.flush()
    assert len(history.records) <= 1 + module.SPANS_MAX
    for time in history.probes:
        known = loaded.last_known_time(time)
        assert known == loaded.last_known_time(known) == history.timeline.last_known_time(time)
        assert_same(loaded.past_state(known, history.revision), history.state_at(known))


@pytest.mark.usefixtures("small_limits")
def test_a_recent_state_is_exact_or_forgotten() -> None:
    history = History(seed=0, changes=200)
    states = {time: history.timeline.recent_state(time, history.revision) for time in history.probes}
    known = {time: state for time, state in states.items() if state is not None}
    assert 10 < len(known) < len(states)
    for time, state in known.items():
        assert_same(state, history.state_at(time))
    assert history.flush().recent_state(history.times[-2], history.revision) is None


def test_the_times_before_a_compaction_lead_to_a_compacted_revision() -> None:
    history = History(seed=0, changes=100)
    history.timeline.advance(0, 0)
    history.timeline.prune(60)
    loaded = history.flush()
    for time in history.probes:
        known = loaded.last_known_time(time)
        found, expected = loaded.past_state(known, history.revision), history.state_at(known)
        assert found.revision == expected.revision or max(found.revision, expected.revision) < 60
