"""`ostraka queue work` follows the configuration of the handler's module, and survives stuck threads."""

import gc
import socket
import subprocess
import sys

import pytest

from ostraka.testing import Cluster
from ostraka_cli.common.exits import Exit
from tests.e2e.member import environment

pytestmark = [pytest.mark.e2e, pytest.mark.long]

IMPORTS = "from __future__ import annotations\nimport asyncio, functools, os, threading, ostraka\n"
WRITE = "\ndef handle(job): client.put('result', job.text)"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    cluster.reset()
    client = cluster.client(timeout=60)
    client.queue("jobs").put("7")
    return client


@pytest.fixture
def elsewhere():
    """An address at which nothing listens."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{unused.getsockname()[1]}"


@pytest.fixture
def work(cluster, tmp_path):
    def run(source, *options, endpoints=cluster.endpoints, code=0):
        (tmp_path / "tasks.py").write_text(IMPORTS + source)
        command = [sys.executable, "-m", "ostraka", "--timeout=60", "queue", "work", "jobs", "tasks:handle", "--burst"]
        variables = environment() | {"OSTRAKA_ENDPOINTS": endpoints}
        done = subprocess.run(
            [*command, *options], cwd=tmp_path, env=variables, text=True, capture_output=True, timeout=120
        )
        assert done.returncode == code, done.stderr
        return done.stderr

    return run


def test_the_options_apply_to_the_client_of_the_module(cluster, client, work, elsewhere):
    cluster.add_user("someone", prefix="other/")
    options = f"--endpoints={cluster.endpoints}", f"--token-file={cluster.admin_token_file}"
    work("client = ostraka.Client.from_env()" + WRITE, *options, endpoints=elsewhere)
    assert client.get("result").text == "7"


def test_the_garbage_of_the_application_is_collected_as_usual(client, work, tmp_path):
    source = (
        "import gc\nlog = open('log', 'w')\n"
        "def handle(job):\n    gc.collect()\n    log.write(str(gc.get_threshold()))\n"
    )
    work(source)
    assert (tmp_path / "log").read_text() == str(gc.get_threshold())


def test_the_variables_of_the_module_apply_to_the_worker(cluster, client, work, elsewhere):
    work(f"os.environ['OSTRAKA_ENDPOINTS'] = {cluster.endpoints!r}\nhandle = repr", endpoints=elsewhere)
    assert client.queue("jobs").jobs() == []


def test_the_client_of_the_module_supplies_the_cluster_and_the_token(cluster, client, work):
    token = str(cluster.add_user("shop", prefix=""))
    work(f"client = ostraka.Client('{cluster.endpoints}', token='{token}', timeout=60)" + WRITE, endpoints="")
    assert client.get("result").text == "7"


def test_a_client_of_another_cluster_is_reported(client, work, elsewhere):
    source = (
        f"import logging.config\nlogging.config.dictConfig(dict(version=1))\nclient = ostraka.Client({elsewhere!r})"
    )
    assert f"the application's client uses {elsewhere}" in work(source + "\nhandle = repr")


def test_the_queue_of_the_module_supplies_the_options_that_are_not_given(client, work):
    source = "jobs = ostraka.Client.from_env().typed(int).queue('jobs', backoff=(600, 600), max_deliveries=2)"
    assert "annotate its parameter" in work(source + "\nhandle = int", "--backoff", "0", "0")
    assert [(job.state, job.attempts) for job in client.queue("jobs").jobs()] == [("failed", 2)]


def test_the_queue_of_the_module_can_turn_the_backoff_off(client, work):
    work("jobs = ostraka.Client.from_env().queue('jobs', backoff=None, max_deliveries=2)\nhandle = int")
    assert [(job.state, job.attempts) for job in client.queue("jobs").jobs()] == [("failed", 2)]


DECORATED = {
    "transaction": """
client = ostraka.Client.from_env()
@client.transactional
def handle(tx, job: ostraka.TypedJob[int]):
    tx.put("result", str(job.value + job.attempts))
    tx.ack(job)
""",
    "returns its coroutine": """
client = ostraka.aio.Client.from_env()
jobs = client.typed(int).queue("jobs")
@(lambda function: lambda job: function(job))
@client.transactional
async def handle(tx, job: ostraka.aio.TypedJob):
    tx.put("result", str(job.value + job.attempts))
    tx.ack(job)
""",
    "runs its coroutine": """
@(lambda function: functools.wraps(function)(lambda job: asyncio.run(function(job))))
async def handle(job):
    job.ack(ostraka.txn.Put("result", str(job.json() + job.deliveries)))
""",
}


@pytest.mark.parametrize("name", DECORATED)
def test_decorated_and_typed_handlers_need_no_options(client, work, name):
    logged = work(DECORATED[name])
    assert all(" INFO " in line for line in logged.splitlines()), logged
    assert (client.get("result").text, client.queue("jobs").jobs()) == ("8", [])


STUCK = """
from concurrent.futures import ThreadPoolExecutor
from ostraka_cli.queues.work import runner
from ostraka._aio.queue import worker
worker.BLOCKED_S_MAX = runner.EXIT_S = 0.1
executor = None

async def handle(job):
    loop = asyncio.get_running_loop()
    if job.text == "7":
        await asyncio.gather(*(loop.run_in_executor(executor, threading.Event().wait) for _ in range(40)))
    await loop.run_in_executor(executor, int)
"""


@pytest.mark.parametrize("setup", ["", "import uvloop\nasyncio.set_event_loop_policy(uvloop.EventLoopPolicy())"])
def test_stuck_calls_neither_fail_other_jobs_nor_prevent_the_exit(client, work, setup):
    client.queue("jobs").put("healthy")
    work(STUCK + setup, "--time-limit=2", "--max-deliveries=1")
    assert [job.text for job in client.queue("jobs").jobs()] == ["7"]


def test_a_blocked_executor_of_the_application_ends_the_worker_and_costs_no_attempt(client, work):
    client.queue("jobs").put("healthy")
    logged = work(STUCK + "executor = ThreadPoolExecutor(1)", "--time-limit=1", "--max-deliveries=1", code=Exit.FAULT)
    assert "restart the process" in logged
    assert [(job.state, job.attempts) for job in client.queue("jobs").jobs()] == [("failed", 1), ("ready", 0)]
