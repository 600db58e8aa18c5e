"""A blocking client starts no thread in a uWSGI master if it can avoid that. tests/e2e/servers runs the real server."""

import os
import sys
from types import SimpleNamespace

import pytest

from ostraka import Client, errors
from ostraka._util import uwsgi_master
from tests.client.internals import link_of
from tests.rigs.transport.cluster import FakeCluster

HOOKS = "py-call-uwsgi-fork-hooks"


@pytest.fixture
def uwsgi(monkeypatch):
    module = SimpleNamespace(worker_id=lambda: 0, masterpid=os.getpid, numproc=1, opt={})
    monkeypatch.setitem(sys.modules, "uwsgi", module)
    monkeypatch.setattr(uwsgi_master, "_has_warned", False)
    return module


@pytest.mark.parametrize(
    ("changes", "is_unsafe"),
    [
        ({}, True),
        ({"opt": {HOOKS: b"false"}}, True),
        ({"masterpid": lambda: 0, "numproc": 2}, True),
        ({"masterpid": lambda: 0}, False),
        ({"opt": {HOOKS: True}}, False),
        ({"opt": {HOOKS: b"true"}}, False),
        ({"worker_id": lambda: 1}, False),
        ({"masterpid": os.getppid}, False),
    ],
)
def test_only_a_process_that_will_fork_without_hooks_is_unsafe(uwsgi, changes, is_unsafe):
    vars(uwsgi).update(changes)
    assert uwsgi_master.forks_without_hooks() is is_unsafe


@pytest.mark.parametrize("use", ["read", "sync", "close"])
def test_a_background_start_waits_for_the_first_use(uwsgi, use, caplog):
    with Client("a1:1", _transport=FakeCluster()) as client:
        cache = client.cache("key", start_in_background=True)
        assert link_of(client)._thread is None

        uwsgi.worker_id = lambda: 1
        client.put("key", "on")
        if use == "close":
            cache.close()
            with pytest.raises(errors.ClientClosed):
                cache.get("key")
        else:
            cache.sync() if use == "sync" else None
            assert cache.text("key") == "on"
    assert "uWSGI" not in caplog.text


def test_any_other_call_works_and_warns_once(uwsgi, caplog):
    for _ in range(2):
        with Client("a1:1", _transport=FakeCluster()) as client:
            assert client.cache("key") == {}
    assert caplog.text.count(f"--lazy-apps or --{HOOKS}") == 1
