"""Blocking calls from exit handlers, and from finalizers that run while the interpreter exits."""

import pytest

from tests.client.blocking.threads import cluster, printed

__all__ = ["cluster"]

PROGRAM = """
import atexit, threading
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
# Python 3.12 behaves like this in exit handlers. The function has its own globals, so that it keeps no session alive.
WITHOUT_THREADS = """
exec('''
def reject(thread):
    raise RuntimeError("can't create new thread at interpreter shutdown")
Thread.start = reject
''', {"Thread": threading.Thread})
"""


@pytest.mark.deep
@pytest.mark.parametrize("ending", ["", WITHOUT_THREADS], ids=["with threads", "without threads"])
def test_calls_work_until_the_interpreter_has_exited(cluster, ending):
    address = cluster.nodes[0].address.replace("127.0.0.1", "localhost")
    assert printed(PROGRAM.format(address=address) + ending) == ["2", "3 1", "closed"]
    assert sorted(cluster.data) == [b"finalizer", b"handler"]
