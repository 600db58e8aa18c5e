"""Tests of when a lagging replica fetches decided entries, and from which peer."""

from ostraka_server.rules.paxos.catchup import CatchUp

DELAY, TIMEOUT = 1.0, 5.0
NEVER = float("inf")


def behind(through: int = 10, source: int = 2, *, urgent: bool = False) -> CatchUp:
    catchup = CatchUp(DELAY, TIMEOUT)
    catchup.note_behind(source, through, now=0.0, urgent=urgent)
    return catchup


def test_current_replica_fetches_nothing() -> None:
    catchup = CatchUp(DELAY, TIMEOUT)
    assert catchup.start_due_fetch(100.0) is None and catchup.deadline == NEVER


def test_fetch_waits_for_the_gap_to_close() -> None:
    catchup = behind()
    assert catchup.deadline == DELAY
    assert catchup.start_due_fetch(DELAY - 0.1) is None
    catchup.note_progress(10)
    assert catchup.start_due_fetch(DELAY) is None and catchup.deadline == NEVER


def test_further_reports_of_lag_do_not_extend_the_wait() -> None:
    catchup = behind(10)
    catchup.note_behind(3, 11, now=0.9)
    assert catchup.start_due_fetch(DELAY) == 3, "the source is the last replica reported to be ahead"


def test_candidate_fetches_immediately() -> None:
    assert behind(urgent=True).start_due_fetch(0.0) == 2


def test_one_fetch_is_in_flight_and_is_retried_after_the_timeout() -> None:
    catchup = behind()
    assert catchup.start_due_fetch(DELAY) == 2
    catchup.note_behind(2, 20, now=DELAY, urgent=True)
    assert catchup.start_due_fetch(DELAY + TIMEOUT - 0.1) is None
    assert catchup.start_due_fetch(DELAY + TIMEOUT) == 2


def test_next_fetch_follows_a_response_immediately() -> None:
    catchup = behind()
    catchup.start_due_fetch(DELAY)
    assert catchup.accept_response(2, now=2.0)
    catchup.note_progress(5)
    assert catchup.start_due_fetch(2.0) == 2


def test_unsolicited_response_is_ignored() -> None:
    catchup = behind()
    assert not catchup.accept_response(2, now=0.0)
    catchup.start_due_fetch(DELAY)
    assert not catchup.accept_response(3, now=2.0)
    assert catchup.accept_response(2, now=2.0)
    assert not catchup.accept_response(2, now=2.0), "a duplicate"


def test_fetching_continues_after_partial_progress() -> None:
    catchup = behind(10)
    catchup.note_progress(9)
    assert catchup.start_due_fetch(DELAY) == 2
    catchup.note_progress(10)
    assert catchup.start_due_fetch(DELAY + TIMEOUT) is None


def test_new_leader_stops_fetching() -> None:
    catchup = behind()
    catchup.start_due_fetch(DELAY)
    catchup.stop()
    assert catchup.start_due_fetch(100.0) is None and catchup.deadline == NEVER
    assert not catchup.accept_response(2, now=100.0), "a late response must be ignored"
