"""One thread makes up for the garbage collections that a waiting finalizer has made Python skip."""

from unittest.mock import Mock

from ostraka._blocking import garbage


def test_a_thread_that_could_not_start_is_started_by_the_next_call(monkeypatch):
    process = Mock()
    process.start_thread.side_effect = [RuntimeError("can't start new thread"), None]
    monkeypatch.setattr(garbage, "process", process)
    monkeypatch.setattr(garbage, "_scheduled", {})
    garbage.collect_later()
    garbage.collect_later()
    assert process.start_thread.call_count == 2
