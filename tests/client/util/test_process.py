"""Checks of the process in which a client runs. `test_forks.py` tests forks and gevent with real nodes."""

import asyncio
import sys
import threading
import types

import pytest

import ostraka
from ostraka import aio
from tests.client.blocking.threads import printed
from tests.rigs.transport.cluster import FakeCluster


def test_eventlet_is_rejected_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    async def get() -> None:
        await aio.Client("a1:1", _transport=FakeCluster()).get("k")

    patched = types.ModuleType("eventlet.patcher")
    patched.is_monkey_patched = lambda name: name == "thread"
    monkeypatch.setitem(sys.modules, patched.__name__, patched)
    threads = set(threading.enumerate())
    for call in (ostraka.Client("a1:1", _transport=FakeCluster()).get, lambda key: asyncio.run(get())):
        with pytest.raises(RuntimeError, match=r"eventlet has replaced the threads.*use gevent"):
            call("k")
    assert set(threading.enumerate()) <= threads
    patched.is_monkey_patched = lambda name: False
    with ostraka.Client("a1:1", _transport=FakeCluster()) as client:
        assert client.get("k") is None


@pytest.mark.deep
def test_retained_objects_are_not_finalized_at_exit() -> None:
    program = """
import functools, os
import ostraka._blocking.client
from ostraka._util import process
class Inherited:
    __del__ = staticmethod(functools.partial(os.write, 1, b"finalized"))
process.retain(Inherited())
"""
    assert printed(program) == []
