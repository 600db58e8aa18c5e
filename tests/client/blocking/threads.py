"""Runs the synchronous client in other threads and in other processes."""

import os
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from ostraka._blocking.loop.thread import THREAD_NAME
from tests.repo.sources import ROOT
from tests.rigs.transport.grpc_servers import ServedCluster


def loop_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == THREAD_NAME]


def started(work: Callable[[], object]) -> Future[object]:
    """Start a call in a new thread."""
    pool = ThreadPoolExecutor(1)
    future = pool.submit(work)
    pool.shutdown(wait=False)
    return future


SETTING = """
import os, sys, threading, warnings
from ostraka import Client, errors
from tests.rigs.transport.cluster import FakeCluster
def child_of(work):
    sys.stdout.flush()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # The process may have threads.
        child = os.fork()
    if child == 0:
        work()
        sys.stdout.flush()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
def attempt(client):
    try:
        print(client.put("k", "v").revision)
    except errors.ClientClosed as error:
        print(error.why)
cluster = FakeCluster(1)
client = Client("a1:1", _transport=cluster)
"""


def printed(program: str) -> list[str]:
    """Run a program in a new process, and return its output. Fail if it fails, hangs or writes to stderr."""
    run = [sys.executable, "-W", "error", "-c", program]
    process = subprocess.run(run, cwd=ROOT, capture_output=True, text=True, timeout=30)
    assert (process.returncode, process.stderr) == (0, "")
    return process.stdout.splitlines()


needs_fork = pytest.mark.skipif(not hasattr(os, "fork"), reason="this platform has no fork")


@pytest.fixture
def cluster():
    cluster = ServedCluster(1)
    yield cluster
    cluster.stop()
