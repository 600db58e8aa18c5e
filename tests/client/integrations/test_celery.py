"""The beat scheduler against the real state machine, with a manual calendar. test_celery_processes.py runs Celery."""

import os
import signal
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from celery import Celery, beat
from celery.exceptions import ImproperlyConfigured
from celery.schedules import crontab
from kombu import Connection

from ostraka import Client, NoLeader, OutcomeUnknown, PermissionDenied
from ostraka._util.clock import BootClock
from ostraka.integrations import celery as integration
from tests.rigs.transport.real_node import ADDRESS, NodeTransport

RECORD = "celery-beat/shop/runs/report"


class Site:
    """Schedulers that share a cluster and a calendar. They share one client, so that one thread runs the node."""

    def __init__(self, client):
        self.client = client
        self.now = datetime(2030, 11, 2, 11, 30, tzinfo=UTC)
        self.sent = []

    def beat(self, schedule=None, *, name="shop", skew=timedelta(), **settings):
        app = Celery(name, broker="memory://", set_as_current=False)
        entries = {"report": crontab(minute=0)} if schedule is None else schedule
        app.conf.update(result_expires=None, ostraka_beat_lock_timeout=3600)
        app.conf.update(settings, beat_schedule={key: {"task": key, "schedule": when} for key, when in entries.items()})
        app.now = lambda: (self.now + skew).astimezone(app.timezone)
        scheduler = integration.Scheduler(app)
        scheduler.send_task = lambda task, *_, **__: self.sent.append(task)
        return scheduler

    def started(self, *args, **kwargs):
        scheduler = self.beat(*args, **kwargs)
        assert self.tick(scheduler) == []
        return scheduler

    def tick(self, scheduler, **later):
        """Advance the calendar, let the scheduler tick until it sleeps, and return the tasks that it sent."""
        self.now += timedelta(**later)
        self.sent = []
        assert any(scheduler.tick() > 0 for _ in range(3))
        return self.sent

    def intercept_write(self, function):
        """Call `function(write)` in place of the next write of a record."""

        def txn(*args, **kwargs):
            del self.client.txn
            return function(lambda: self.client.txn(*args, **kwargs))

        self.client.txn = txn

    def is_locked(self):
        return self.client.lock("celery-beat/shop/lock").locked()


@pytest.fixture
def site(monkeypatch):
    with Client(ADDRESS, timeout=60, _transport=NodeTransport(BootClock())) as client:
        monkeypatch.setattr(integration, "Client", SimpleNamespace(from_env=lambda: client))
        monkeypatch.setattr(integration, "_WAIT_S_MAX", 0)
        yield Site(client)


def expire(scheduler):
    """End a scheduler's lock in the cluster, without its knowledge."""
    lock, fence = scheduler._lock, scheduler._lock.fence
    lock.release()
    scheduler._lock = SimpleNamespace(fence=fence, timeout=3600, release=lambda: None)


def fail(error, *, after=lambda write: None):
    def function(write):
        after(write)
        raise error

    return function


@pytest.mark.deep
def test_only_the_active_process_sends_and_its_successor_catches_up_once(site):
    active, standby = site.started(), site.started()
    assert site.tick(standby, minutes=31) == []
    assert site.tick(active) == ["report"]
    expire(active)
    assert site.tick(standby) == []
    assert site.tick(active, hours=5) == []
    assert site.tick(standby) == ["report"]
    assert site.client.get(RECORD).json()["count"] == 2


@pytest.mark.deep
@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_process_that_pauses_at_its_write_does_not_cause_a_second_send(site, is_recorded):
    active, standby = site.started(), site.started()

    def pause(write):
        result = write() if is_recorded else None
        expire(active)
        standby.tick()
        return result or write()

    site.intercept_write(pause)
    assert site.tick(active, hours=1) == ["report"]


@pytest.mark.scaled
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("fails_over", [False, True])
def test_a_write_with_an_unknown_outcome_leads_to_exactly_one_send(site, is_applied, fails_over):
    active, standby = site.started(), site.started()
    site.intercept_write(fail(OutcomeUnknown("timed out"), after=lambda write: is_applied and write()))
    assert site.tick(active, hours=1) == []
    site.intercept_write(fail(NoLeader("still down")))
    assert site.tick(active) == []
    if fails_over:
        expire(active)
    assert site.tick(standby) + site.tick(active) + site.tick(standby) == ["report"]


@pytest.mark.deep
@pytest.mark.parametrize(("error", "keeps_lock"), [(NoLeader("down"), True), (PermissionDenied("no grant"), False)])
def test_a_failed_write_is_logged_once_and_retried_after_a_pause(site, caplog, error, keeps_lock):
    active = site.started()
    site.now += timedelta(hours=1)
    for _ in range(3):
        site.intercept_write(fail(error))
        assert active.tick() == 1
    assert (site.sent, site.is_locked(), caplog.text.count("No tasks can be sent")) == ([], keeps_lock, 1)
    assert site.tick(active) == ["report"]


def test_a_process_without_a_broker_records_nothing_and_hands_over(site, monkeypatch, caplog):
    active, standby = site.started(broker_url="memory://user:secret@"), site.started()
    with monkeypatch.context() as patch:
        patch.setattr(Connection, "_establish_connection", fail(ConnectionRefusedError()))
        assert site.tick(active, hours=1) == []
    assert site.tick(standby) == ["report"]
    assert "The broker" in caplog.text and "secret" not in caplog.text


def test_a_failed_send_is_not_repeated_and_does_not_affect_other_entries(site, caplog):
    active = site.started({"a": 60, "b": 60})
    first, second = active.schedule
    active.send_task = lambda task, *_, **__: site.sent.append({second: task}[task])
    assert site.tick(active, minutes=1) == [second]
    assert caplog.text.count(f"This run of {first} may not have reached the broker") == 1


@pytest.mark.deep
def test_a_process_whose_broker_hangs_hands_over(site):
    active, successor = site.started(), site.client.lock("celery-beat/shop/lock")
    active._lock.timeout = 0.1  # The lock keeps the hour with which it was acquired.
    active._connect = lambda: site.sent.append(successor.acquire(blocking_timeout=60))
    assert site.tick(active, hours=1) == [True]


def test_sigterm_between_the_write_and_the_send_does_not_lose_the_run(site):
    active = site.started()
    site.intercept_write(lambda write: (write(), signal.raise_signal(signal.SIGTERM))[0])
    previous = signal.signal(signal.SIGTERM, lambda *_: fail(SystemExit())(None))
    try:
        with pytest.raises(SystemExit):
            site.tick(active, hours=1)
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert site.sent == ["report"]


def test_a_successor_with_a_slow_clock_repeats_nothing_and_reports_the_clock(site, caplog):
    active, standby = site.started(), site.started(skew=timedelta(minutes=-10))
    assert site.tick(active, minutes=31) == ["report"]
    expire(active)
    assert site.tick(standby) + site.tick(standby, minutes=10) == []
    assert caplog.text.count("is in the future") == 1
    assert site.tick(standby, hours=1) == ["report"]


@pytest.mark.deep
@pytest.mark.parametrize("start", [datetime(2030, 11, 3, tzinfo=UTC), datetime(2030, 3, 10, tzinfo=UTC)])
@pytest.mark.parametrize("enable_utc", [True, False])
def test_a_daily_entry_runs_once_when_daylight_saving_time_changes(site, start, enable_utc):
    site.now = start
    entries = {f"at {hour}:30": crontab(hour=hour, minute=30) for hour in (1, 2, 4)}
    active = site.started(entries, timezone="America/New_York", enable_utc=enable_utc)
    assert [task for _ in range(24) for task in site.tick(active, minutes=30)] == list(entries)


@pytest.mark.deep
def test_a_rolling_deployment_keeps_the_last_run_of_an_unchanged_entry(site):
    old, new = site.started({"kept": 120, "removed": 60}), site.started({"kept": 120, "added": 60})
    assert site.tick(old, minutes=1) == ["removed"]
    old._resign()
    assert site.tick(new, minutes=1) == ["kept"]
    assert site.tick(new, minutes=1) == ["added"]
    expire(new)
    assert site.tick(old) == []
    assert sorted(site.tick(old, minutes=1)) == ["kept", "removed"]


@pytest.mark.deep
@pytest.mark.parametrize(
    ("schedule", "settings", "hours"),
    [(crontab(hour=13, minute=0), {}, 23), (crontab(hour=12, minute=0), {"timezone": "Etc/GMT+1"}, 23), (3600, {}, 1)],
    ids=["hour", "time zone", "interval"],
)
def test_a_changed_entry_counts_from_its_deployment(site, schedule, settings, hours):
    old = site.started({"report": crontab(hour=12, minute=0)})
    assert site.tick(old, hours=1) == ["report"]
    old._resign()
    site.now += timedelta(hours=2)
    new = site.started({"report": schedule}, **settings)
    assert site.tick(new, hours=hours - 1) == []
    assert site.tick(new, hours=1) == ["report"]
    assert site.client.get(RECORD).json()["count"] == 2


def test_an_equivalent_crontab_is_not_a_change(site):
    site.started({"report": crontab(minute="0,1,2")})._resign()
    assert site.tick(site.beat({"report": crontab(minute="0-2", hour="*/1")}, timezone="UTC"), hours=1) == ["report"]


def test_a_record_of_0_4_keeps_its_last_run_and_gets_a_schedule(site):
    site.client.put(RECORD, '{"at": "2030-11-02T11:10:00+00:00", "count": 5, "id": "a"}')
    site.started()._resign()
    assert site.client.get(RECORD).json() == {
        "at": "2030-11-02T11:10:00+00:00",
        "count": 5,
        "id": "a",
        "schedule": "crontab 0 0-23 1-31 1-12 0-6 UTC",
    }


def test_each_run_goes_through_apply_entry(site, monkeypatch):
    monitored, original = [], beat.Scheduler.apply_entry

    def apply_entry(scheduler, entry, producer=None):
        monitored.append(entry.name)
        original(scheduler, entry, producer)

    monkeypatch.setattr(beat.Scheduler, "apply_entry", apply_entry)
    assert site.tick(site.started(), hours=1) == monitored == ["report"]


@pytest.mark.deep
@pytest.mark.parametrize(
    ("schedule", "settings", "warnings"),
    [
        ({"report": 60}, {}, []),
        ({"report": 60, "reindex": 60}, {}, ["does not schedule reindex"]),
        ({"renamed": 60}, {}, ["does not schedule renamed"]),
    ],
)
def test_a_standby_with_further_tasks_warns_once(site, caplog, schedule, settings, warnings):
    active, standby = site.started(), site.started(schedule, **settings)
    assert site.tick(standby) + site.tick(active) == []
    logged = [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]
    assert len(logged) == len(warnings) and all(map(str.__contains__, logged, warnings, strict=True))


def test_a_standby_whose_only_task_was_renamed_takes_over(site):
    old, new = site.started(), site.started({"renamed": 60})
    expire(old)
    assert site.tick(new) + site.tick(new, minutes=2) == ["renamed"]


@pytest.mark.parametrize("is_embedded", [False, True])
def test_a_standby_with_another_broker_exits_with_its_worker_and_never_waits_for_the_lock(
    site, monkeypatch, is_embedded
):
    active = site.started()
    if is_embedded:
        monkeypatch.setattr(integration, "current_process", lambda: beat.EmbeddedService(active.app))
    standby, signalled = site.beat(broker_url="memory:///staging"), []
    monkeypatch.setattr(type(standby._lock), "acquire", None)
    monkeypatch.setattr(os, "kill", lambda *arguments: signalled.append(arguments))

    with pytest.raises(ImproperlyConfigured, match="its own ostraka_beat_prefix"):
        standby.tick()
    assert signalled == [(os.getppid(), signal.SIGINT)] * is_embedded


@pytest.mark.parametrize("mistake", [{"ostraka_beat_lock_timeout": -1}, {"schedule": {"report": "hourly"}}])
def test_an_embedded_beat_that_cannot_start_stops_its_worker(site, monkeypatch, mistake):
    embedded, signalled = beat.EmbeddedService(site.beat().app), []
    monkeypatch.setattr(integration, "current_process", lambda: embedded)
    monkeypatch.setattr(os, "kill", lambda *arguments: signalled.append(arguments))

    with pytest.raises((ValueError, AttributeError)):
        site.beat(**mistake)
    assert signalled == [(os.getppid(), signal.SIGINT)]


@pytest.mark.deep
def test_applications_and_prefixes_are_independent(site):
    schedulers = [site.started(), site.started(name="blog"), site.started(ostraka_beat_prefix="staging/")]
    site.now += timedelta(hours=1)
    assert [site.tick(each) for each in schedulers] == [["report"]] * 3


def test_the_cleanup_of_the_result_backend_is_scheduled(site):
    assert "celery.backend_cleanup" in site.beat(result_expires=60).schedule


@pytest.mark.deep
@pytest.mark.parametrize("value", ["", "[]", '{"at": "2030-01-01T00:00:00", "count": 1}', b"\xff"])
def test_an_invalid_record_is_replaced_without_a_send(site, value):
    site.client.put(RECORD, value)
    assert site.tick(site.started(), hours=1) == ["report"]


def test_a_schedule_that_raises_does_not_stop_the_others(site, caplog):
    active = site.started({"broken": crontab(), "report": 60})
    active.schedule["broken"].schedule.is_due = fail(RuntimeError("no such day"))
    assert site.tick(active, minutes=1) == ["report"]
    assert caplog.text.count("no such day") == 1


@pytest.mark.parametrize(("pause_s", "sends"), [(20, 3), (0, 0)])
def test_a_schedule_that_is_always_due_is_paced_by_its_own_delay(site, pause_s, sends):
    active = site.started()
    active.schedule["report"].schedule.is_due = lambda last_run_at: (True, pause_s)
    assert sum(len(site.tick(active, seconds=10)) for _ in range(6)) == sends
