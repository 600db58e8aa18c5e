"""`Queue.run` with threads and signals, and `ostraka queue work`, against a real node."""

import asyncio
import contextvars
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import uvloop

from ostraka import Client, JobLost
from ostraka._aio.sigterm import on_sigterm
from ostraka.errors import ClientClosed
from ostraka.txn import Enqueue, Increment
from tests.client.internals import core_of
from tests.e2e.clients.queue_fixtures import HANG_S, LONG_TTL_S, client, cluster  # noqa: F401  # Fixtures.
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.repo.sources import ROOT

pytestmark = pytest.mark.e2e


@pytest.fixture
def queue(client, request):  # noqa: F811
    return client.queue(request.node.name, ttl=LONG_TTL_S, backoff=(3600, 3600))


@pytest.fixture
def unblock():
    """An event for which stuck handlers wait."""
    yield (event := threading.Event())
    event.set()


def summary(queue):
    return [(job.text, job.state, job.attempts) for job in queue.jobs()]


def test_handlers_run_concurrently_on_reused_threads_with_the_context_of_the_caller(queue):
    together, seen, variable = threading.Barrier(3), set(), contextvars.ContextVar("variable")

    def handler(job):
        seen.add((threading.current_thread(), variable.get()))
        together.wait(HANG_S)

    variable.set("value")
    for _ in range(9):
        queue.put("")
    queue.run(handler, concurrency=3, burst=True)
    assert (len(seen), queue.size()) == (3, 0)
    for thread, _ in seen:
        thread.join(HANG_S)
        assert not thread.is_alive()


async def coroutine(job):
    pass


def generator(job):
    yield


@pytest.mark.parametrize("handler", [sys.exit, lambda job: coroutine(job), lambda job: generator(job)])
def test_a_handler_that_exits_or_leaves_its_work_undone_has_failed(queue, handler):
    queue.put("a"), queue.put("b")
    queue.run(handler, burst=True)
    assert sorted(summary(queue)) == [("a", "delayed", 1), ("b", "delayed", 1)]


@pytest.mark.parametrize(
    ("handler", "options", "message"),
    [
        (coroutine, {}, "use a queue of ostraka.aio.Client"),
        (generator, {}, "does not yield"),
        ("tasks:send", {}, "must be a function"),
        (print, {"concurrency": 0}, "at least 1"),
        (print, {"concurrency": 2.0}, "must be an int"),
        (print, {"time_limit": 0}, "more than 0 seconds"),
        (print, {"shutdown_timeout": -1}, "shutdown_timeout must be"),
        (print, {"lower_priority": ["bulk"]}, "must contain queues"),
    ],
)
def test_invalid_arguments_are_rejected(queue, handler, options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        queue.run(handler, burst=True, **options)


def test_stuck_threads_are_replaced_and_cannot_acknowledge_later(client, queue, unblock):  # noqa: F811
    stuck = []

    def handler(job):
        if len(stuck) < 2:
            stuck.append(job)
            unblock.wait()

    queue.put("")
    client.queue(queue.name, max_deliveries=1000, backoff=None).run(handler, time_limit=0.2, burst=True)
    assert ([job.lost for job in stuck], queue.jobs()) == ([True, True], [])
    with pytest.raises(JobLost, match="time limit"):
        stuck[0].ack(Increment("late"))


def test_stop_applies_even_before_the_first_call_of_the_client(cluster):  # noqa: F811
    with Client(cluster.endpoints) as unused:
        queue = unused.queue("stopped")
        queue.stop()
        queue.put("")
        queue.run(lambda job: None, burst=True)
        assert queue.size() == 1


def test_closing_the_client_ends_a_worker_on_another_thread(cluster, queue, unblock):  # noqa: F811
    other = Client(cluster.endpoints, timeout=HANG_S)
    queue.put("")
    with ThreadPoolExecutor() as pool:
        running = pool.submit(other.queue(queue.name).run, lambda job: (other.close(), unblock.wait()))
        assert isinstance(running.exception(HANG_S), ClientClosed)


def test_sigterm_stops_the_worker_and_reaches_the_earlier_handler(queue):
    received = threading.Event()

    def earlier(number, frame):
        received.set()

    def handler(job):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
        assert received.wait(HANG_S)

    queue.put("a"), queue.put("b")
    original = signal.signal(signal.SIGTERM, earlier)
    try:
        queue.run(handler)
        assert signal.getsignal(signal.SIGTERM) is earlier
    finally:
        signal.signal(signal.SIGTERM, original)
    assert summary(queue) == [("b", "ready", 0)]


def test_a_later_handler_that_calls_ours_causes_no_recursion():
    calls = []

    def chaining(number, frame):
        calls.append("application")
        saved(number, frame)

    original = signal.getsignal(signal.SIGTERM)
    try:
        with on_sigterm(lambda: calls.append("first worker")):
            saved = signal.signal(signal.SIGTERM, chaining)
        with on_sigterm(lambda: calls.append("second worker")):
            signal.raise_signal(signal.SIGTERM)
        assert calls == ["second worker", "application"]
        calls.clear()
        signal.raise_signal(signal.SIGTERM)
        assert calls == ["application"]
    finally:
        signal.signal(signal.SIGTERM, original)


@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_sigterm_stops_all_workers_of_a_loop_and_reaches_the_handler_of_the_loop(cluster, queue, loop_factory):  # noqa: F811
    async def run():
        received = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, received.set)
        async with cluster.client(timeout=HANG_S) as other, asyncio.timeout(HANG_S):
            await asyncio.gather(
                other.queue("always empty").run(coroutine),
                other.queue(queue.name).run(lambda job: signal.raise_signal(signal.SIGTERM)),
                received.wait(),
            )
        asyncio.get_running_loop().remove_signal_handler(signal.SIGTERM)

    queue.put_many(["a", "b"])
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(run())
    assert summary(queue) == [("b", "ready", 0)]


def test_a_worker_can_leave_sigterm_alone(queue):
    handlers = []
    queue.put("")
    queue.run(lambda job: handlers.append(signal.getsignal(signal.SIGTERM)), burst=True, stop_on_sigterm=False)
    assert handlers == [signal.getsignal(signal.SIGTERM)]


def test_a_typed_worker_decodes_on_its_thread_and_skips_invalid_jobs(client, queue):  # noqa: F811
    numbers, values = client.typed(int).queue(queue.name), []
    queue.put("seven"), numbers.put(7)
    numbers.run(lambda job: values.append(job.value), burst=True)
    assert (values, summary(queue)) == ([7], [("seven", "delayed", 1)])


@pytest.mark.parametrize("is_typed", [False, True])
def test_blocking_queues_add_many_jobs_and_fail_or_postpone_them(client, queue, is_typed):  # noqa: F811
    chosen = client.typed(str).queue(queue.name) if is_typed else queue
    values = (str(queue.size()) for _ in range(2))  # The generator calls the client.
    assert chosen.put_many(values, keys=["a", "b"]) == [1, 2]
    assert chosen.get_or_put("", key="b") == (2, False)
    chosen.run(lambda job: job.fail("no") if job.id == 1 else job.postpone(3600), burst=True)
    assert [(job.state, job.attempts, job.error) for job in queue.jobs()] == [("failed", 1, "no"), ("delayed", 0, None)]


@pytest.mark.parametrize("keys", [[None], ["a"], ["a", "b"]])
def test_a_transaction_that_begins_on_the_calling_thread_can_add_jobs(client, queue, keys):  # noqa: F811
    def add():
        while not core_of(client).caller.direct.has_loans:
            client.put("lends the connection", "")
        return client.txn(then=[Enqueue(queue, "", key=key) for key in keys]).results

    with ThreadPoolExecutor() as pool:  # Unlike the main thread, this one cannot create an event loop implicitly.
        assert pool.submit(add).result() == (1, 2)[: len(keys)]


TASKS = """
import asyncio, multiprocessing, signal, sys, threading

def blocking(job):
    print("started", job.text, flush=True)
    threading.Event().wait() if job.text == "stuck" else sys.stdin.readline()

async def asynchronous(job):
    print("started", job.text, flush=True)
    await (asyncio.Event().wait() if job.text == "stuck" else asyncio.to_thread(sys.stdin.readline))

def typed(job):
    print(job.queue, job.value + 1)

def forking(job):
    context = multiprocessing.get_context("fork")
    started = context.Event()
    child = context.Process(target=lambda: (started.set(), signal.pause()))
    child.start()
    started.wait()
    child.terminate()
    child.join()
    print(child.exitcode)
"""


@pytest.fixture
def python(cluster, tmp_path):  # noqa: F811
    """Starts Python in a directory that contains the module `tasks`."""
    (tmp_path / "tasks.py").write_text(TASKS)
    variables = environment() | {"OSTRAKA_ENDPOINTS": ",".join(cluster.endpoints), "OSTRAKA_TIMEOUT": str(HANG_S)}
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)

    @contextmanager
    def start(*arguments):
        command = [*KILL_WITH_PARENT, "env", "--default-signal", sys.executable, "-P", "-u", *arguments]
        with subprocess.Popen(command, cwd=tmp_path, env=variables, text=True, **pipes) as process:
            try:
                yield process
            finally:
                process.kill()

    return start


WORK = "-m", "ostraka", "queue", "work"


@pytest.mark.long
@pytest.mark.parametrize("function", ["blocking", "asynchronous"])
class TestSignals:
    def test_repeated_sigterm_lets_the_running_job_finish(self, python, queue, function):
        queue.put("a"), queue.put("b")
        with python(*WORK, queue.name, f"tasks:{function}", "--shutdown-timeout=1h") as process:
            assert process.stdout.readline() == "started a\n"
            process.terminate()
            assert any("waits for 1 running job" in line for line in process.stderr)
            process.terminate()
            assert (process.communicate("\n", HANG_S)[0], process.returncode) == ("", 0)
        assert summary(queue) == [("b", "ready", 0)]

    @pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGINT, 130)])
    def test_a_stuck_job_is_released_and_the_process_exits(self, python, queue, function, number, code):
        queue.put("stuck")
        with python(*WORK, queue.name, f"tasks:{function}", "--shutdown-timeout=0", "--concurrency=2") as process:
            assert process.stdout.readline() == "started stuck\n"
            process.send_signal(number)
            assert "Traceback" not in process.communicate(timeout=HANG_S)[1]
        assert (process.returncode, summary(queue)) == (code, [("stuck", "ready", 0)])


@pytest.mark.long
def test_the_command_serves_typed_queues_in_order_and_logs_failures(python, client):  # noqa: F811
    client.queue("low").put("1"), client.queue("high").put("2"), client.queue("high").put("two")
    with python(*WORK, "high", "low", "tasks:typed", "--type=builtins:int", "--burst") as process:
        printed, logged = process.communicate(timeout=HANG_S)
    assert (process.returncode, printed) == (0, "high 3\nlow 2\n")
    assert "ERROR ostraka: a job was skipped" in logged


@pytest.mark.long
def test_sigterm_still_ends_a_process_that_a_handler_has_forked(python, queue):
    queue.put("")
    with python(*WORK, queue.name, "tasks:forking", "--burst") as process:
        assert process.communicate(timeout=HANG_S)[0] == f"{-signal.SIGTERM}\n"


GREENLETS = """
from gevent import monkey
monkey.patch_all()
import gevent, os, ostraka, signal

def handler(job):
    if job.attempts > 1:
        os.kill(os.getpid(), signal.SIGTERM)
    gevent.sleep(3600)

queue = ostraka.Client.from_env().queue("greenlets", backoff=None, max_deliveries=1000)
queue.put("")
queue.run(handler, time_limit=0.1)
print([job.state for job in queue.jobs()])
"""


@pytest.mark.long
def test_the_time_limit_and_sigterm_work_under_gevent(python):
    with python("-c", GREENLETS) as process:
        printed, logged = process.communicate(timeout=HANG_S)
    assert printed == "['ready']\n", logged


@pytest.mark.long
def test_the_first_example_of_the_manual_is_a_permanent_worker(python, client):  # noqa: F811
    example = (ROOT / "docs" / "develop" / "queues.md").read_text().split("```")[1].removeprefix("py\n")
    assert len(example.splitlines()) < 10
    with python("-c", example) as process:
        for address in ("ada@example.com", "grace@example.com"):
            client.queue("emails").put(address)
            assert process.stdout.readline() == f"sending to {address}\n"
        os.kill(process.pid, signal.SIGTERM)
        assert (process.communicate(timeout=HANG_S), process.returncode) == (("", ""), 0)
    assert client.queue("emails").size() == 0
