"""A paced job pauses in proportion to its CPU time, and stops pausing when anything needs it to finish."""

import asyncio
import sys
from contextlib import closing
from functools import partial

import pytest

from ostraka._util.clock import thread_cpu_seconds
from ostraka_server.base import runner
from ostraka_server.base.runner import ADVANCE_CPU_S, PAUSE_S_MAX, Pace, ThreadRunner, with_pauses
from ostraka_server.replica.disk.store.statements import PACED_ROWS_MAX, ROWS_MAX, parts


class FakeTime:
    def __init__(self):
        self.cpu_s = 0.0
        self.pauses_ms = []

    def thread_time(self):
        return self.cpu_s

    def sleep(self, seconds):
        self.pauses_ms.append(round(1000 * seconds))

    def work(self, steps_ms, after_step=lambda number: None):
        for number, step_ms in enumerate(with_pauses(steps_ms)):
            self.cpu_s += step_ms / 1000
            after_step(number)


@pytest.fixture
def time(monkeypatch):
    fake = FakeTime()
    monkeypatch.setattr(runner, "thread_cpu_seconds", fake.thread_time)
    monkeypatch.setattr(runner, "block_thread", fake.sleep)
    return fake


@pytest.fixture
def thread():
    thread = ThreadRunner("test")
    yield thread
    thread.close()


def run(thread, work):
    async def main():
        return await thread.run(work)

    return asyncio.run(main())


def test_a_job_pauses_nine_times_as_long_as_it_has_worked(time, thread):
    pace = Pace(10.0)
    run(thread, partial(pace.run, lambda: time.work([2, 0.6, 0.6, 0.2, 3, 100])))
    assert time.pauses_ms == [18, 11, 29, 1000 * PAUSE_S_MAX]
    assert pace.paused_s == pytest.approx(0.108, abs=0.001)


def test_the_pauses_end_at_their_limit(time, thread):
    run(thread, partial(Pace(0.03).run, lambda: time.work([2] * 10)))
    assert time.pauses_ms == [18, 18]


def test_the_pauses_end_on_request(time, thread):
    pace = Pace(10.0)
    run(thread, partial(pace.run, lambda: time.work([2] * 10, lambda number: number == 3 and pace.end())))
    assert time.pauses_ms == [18] * 3


def test_the_pauses_end_when_another_job_is_waiting(time, thread):
    async def queue_another_job():
        thread.run(int)

    def after_step(number):
        if number == 3:
            asyncio.run(queue_another_job())

    run(thread, partial(Pace(10.0).run, lambda: time.work([2] * 10, after_step)))
    assert time.pauses_ms == [18] * 3


def test_the_next_job_of_the_thread_is_not_paced(time, thread):
    run(thread, partial(Pace(10.0).run, int))
    run(thread, lambda: time.work([2] * 10))
    assert time.pauses_ms == []


def test_a_job_never_pauses_outside_a_runner(time):
    Pace(10.0).run(lambda: time.work([2] * 10))
    assert time.pauses_ms == []


def test_the_statements_of_a_flush_are_short_only_while_it_is_paced(time, thread):
    pace, rows = Pace(10.0), range(2 * PACED_ROWS_MAX + ROWS_MAX + 1)

    def split():
        found = []
        for part in parts(rows):
            found.append(part)
            if len(found) == 2:
                pace.end()
        return found

    found = run(thread, partial(pace.run, split))
    assert [len(part) for part in found] == [PACED_ROWS_MAX, PACED_ROWS_MAX, ROWS_MAX, 1]
    assert [row for part in found for row in part] == list(rows)


def test_a_thread_has_advanced_if_it_has_completed_a_step_or_used_cpu_time(time, monkeypatch):
    monkeypatch.setattr(runner, "cpu_clock_of", lambda thread: time.thread_time)
    with closing(ThreadRunner("test")) as thread:
        time.work([0])  # The steps of other threads do not count.
        time.cpu_s += 0.6 * ADVANCE_CPU_S
        assert not thread.has_advanced()
        time.cpu_s += 0.6 * ADVANCE_CPU_S
        assert [thread.has_advanced(), thread.has_advanced()] == [True, False]
        run(thread, lambda: time.work([0]))
        assert [thread.has_advanced(), thread.has_advanced()] == [True, False]


def test_the_cpu_time_of_a_job_without_steps_is_progress_on_linux(thread):
    def compute():
        end = thread_cpu_seconds() + 2 * ADVANCE_CPU_S
        while thread_cpu_seconds() < end:
            pass

    run(thread, compute)
    assert thread.has_advanced() == (sys.platform == "linux")
    compute()  # The CPU time of other threads does not count.
    assert not thread.has_advanced()
