"""Blocking calls from exit handlers, and from finalizers that run while the interpreter exits."""

import _thread

import pytest

from ostraka import Client
from tests.client.aio.watches.watching import WATCHED_SETTING
from tests.client.blocking.threads import cluster, printed
from tests.rigs.transport.cluster import FakeCluster

__all__ = ["cluster"]

PROGRAM = """
import atexit
atexit.register(lambda: print(client.put("handler", "") and len(list(client.range()))))  # It runs after the SDK's own.
from ostraka import Client, errors
client, unused, closed = (Client({address!r}, timeout=20) for _ in range(3))
closed.close()
class Session:
    def __del__(self):
        print(client.put("finalizer", "") and len(list(client.range())), unused.delete("main").deleted)
        try:
            closed.get("main")
        except errors.ClientClosed:
            print("closed")
session = Session()
client.put("main", "")
"""


@pytest.mark.deep
def test_calls_work_until_the_interpreter_has_exited(cluster):
    address = cluster.nodes[0].address.replace("127.0.0.1", "localhost")
    assert printed(PROGRAM.format(address=address)) == ["2", "3 1", "closed"]
    assert sorted(cluster.data) == [b"finalizer", b"handler"]


@pytest.mark.deep
def test_a_finalizer_at_exit_can_make_the_first_call_of_the_process(cluster):
    program = f"""
from ostraka import Client
client = Client({cluster.nodes[0].address!r}, timeout=20)
class Buffer:
    def __del__(self):
        client.put("flushed", "")
buffer = Buffer()
"""
    assert (printed(program), list(cluster.data)) == ([], [b"flushed"])


@pytest.mark.deep
def test_an_exit_handler_can_load_the_client_and_enter_the_first_block_of_the_process():
    program = """
import atexit, sys, threading, ostraka
@atexit.register
def report():
    from ostraka._aio.locks import pools
    print(ostraka.Client.__name__, ostraka.aio.Client.__name__)
    pools.follow_blocks()
    print("concurrent.futures.thread" in sys.modules)
"""
    assert printed(program) == ["Client Client", "False"]


@pytest.mark.deep
def test_only_the_failures_that_the_exit_causes_in_daemon_threads_are_not_reported():
    before = """
import atexit, threading
threading.excepthook = lambda arguments: print(arguments.thread.name, arguments.exc_type.__name__)
@atexit.register
def after_the_clients_have_closed():
    for thread in threads:
        thread.join()
    (late := threading.Thread(target=client.get, args=["key"], name="late")).start()
    late.join()
"""
    after = """
watches = [client.watch("key") for _ in range(2)]
def fail_afterwards():
    try:
        next(watches[1])
    except errors.ClientClosed:
        raise KeyError
threads = [threading.Thread(target=each, name="daemon", daemon=True) for each in (watches[0].poll, fail_afterwards)]
for thread in threads:
    thread.start()
"""
    assert printed(before + WATCHED_SETTING + after) == ["daemon KeyError", "late ClientClosed"]


def test_an_interpreter_without_daemon_threads_is_referred_to_the_asyncio_client(monkeypatch):
    monkeypatch.setattr(_thread, "daemon_threads_allowed", lambda: False)
    with Client("a1:1", _transport=FakeCluster()) as client, pytest.raises(RuntimeError, match=r"ostraka\.aio\.Client"):
        client.get("key")


@pytest.mark.deep
def test_a_program_whose_imports_are_all_lazy_works_until_its_exit_and_keeps_its_filter(cluster):
    program = f"""
import sys
sys.set_lazy_imports_filter(lambda importer, imported, names: imported != "colorsys")
sys.set_lazy_imports("all")
import atexit, ostraka
client = ostraka.Client({cluster.nodes[0].address!r}, timeout=20)
client.put("main", "")
atexit.register(client.put, "handler", "")
import colorsys, this
from grpc_health.v1.health_pb2 import HealthCheckRequest  # A node imports this.
HealthCheckRequest()
print("colorsys" in sys.modules, "this" in sys.modules)
"""
    assert (printed(program), sorted(cluster.data)) == (["True False"], [b"handler", b"main"])
