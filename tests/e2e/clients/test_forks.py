"""The SDK in processes that fork or use gevent: plain programs, multiprocessing, gunicorn and Celery."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from ostraka import Client
from tests.certificates import create_certs
from tests.e2e.harness import Cluster, configured
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.e2e.tools.prometheus import prometheus
from tests.repo.sources import ROOT

pytestmark = pytest.mark.e2e

HANG_S = 60
"""A wait that takes this long has hung."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node with TLS, because a child must not inherit the state of a TLS session either."""

    async def until_ready() -> None:
        async with cluster.client() as client:
            await cluster.until_ready(client)

    directory = tmp_path_factory.mktemp("forks")
    with configured(directory / "cluster", size=1, certs=create_certs(directory / "certs", "n1")) as cluster:
        cluster.start()
        asyncio.run(until_ready())
        yield cluster


@contextmanager
def python(cluster: Cluster, *arguments: str, prefix: str = "", **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Start Python as a client of the cluster, and kill it and its descendants afterwards."""
    settings = {"OSTRAKA_ENDPOINTS": cluster.endpoints[0], "OSTRAKA_CA": str(cluster.ca), "PREFIX": prefix}
    with subprocess.Popen(
        [*KILL_WITH_PARENT, sys.executable, *arguments],
        env=environment() | settings | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
        **options,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def output_of(process: subprocess.Popen[str]) -> str:
    """Wait until a process has ended successfully, and return what it has printed."""
    printed = process.communicate(timeout=HANG_S)[0]
    assert process.returncode == 0, printed
    return printed


@pytest.mark.long
@pytest.mark.parametrize(
    "program",
    [
        pytest.param("held_locks_and_leases", marks=pytest.mark.ci),
        "module_level_objects",
        "busy_threads",
        "watches_and_scans",
        "running_event_loop",
        "paused_event_loop",
        "connections",
        "process_pool fork",
        "process_pool forkserver",
        "process_pool spawn",
    ],
)
def test_a_child_works_and_its_parent_is_unaffected(cluster: Cluster, program: str) -> None:
    with python(cluster, "-W", "error", "-m", "tests.e2e.forking.forks", *program.split()) as process:
        lines = output_of(process).splitlines()
    has_subscription = program in ("watches_and_scans", "running_event_loop")
    assert ["subscribe after the fork" in line for line in lines] == [True] * has_subscription, lines


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.parametrize(("method", "has_callback"), [("fork", False), ("forkserver", True), ("spawn", True)])
def test_the_table_of_start_methods(cluster: Cluster, method: str, has_callback: bool) -> None:
    """These are the rows of the table in docs/develop/processes.md, for a first worker and for a later one."""
    expected = {
        "callback": has_callback,
        "callback in its own fork": False,
        "cache": True,
        "parent's lock": False,
        "lock after exit": False,
    }
    program = str(ROOT / "tests/e2e/forking/start_methods.py")
    with Client(cluster.endpoints, ca=cluster.ca) as client:
        client.put_many({f"{method}/levels/ready": "yes", f"{method}/levels/retired": "yes"})
        with python(cluster, program, method, prefix=f"{method}/") as process:
            printed = output_of(process)
        assert [json.loads(line) for line in printed.splitlines() if line.startswith("{")] == [expected] * 2, printed

        # The parent and the second worker were called for the last change, and a fork server was not.
        assert client.get(f"{method}/calls").text == str(1 + has_callback)


@pytest.mark.long
@pytest.mark.parametrize("patched", ["first", "later", "forked"])
def test_greenlets_behave_like_threads(cluster: Cluster, patched: str) -> None:
    with python(cluster, "-m", "tests.e2e.forking.greenlets", patched) as process:
        assert output_of(process) == "done\n"


@pytest.mark.long
@pytest.mark.parametrize(
    ("worker", "preload"),
    [
        ("sync", False),
        ("sync", True),
        ("gthread", False),
        pytest.param("gthread", True, marks=pytest.mark.ci),
        ("gevent", False),
        ("gevent", True),
    ],
)
def test_gunicorn(cluster: Cluster, worker: str, preload: bool, tmp_path: Path) -> None:
    def request(_: int) -> int:
        with closing(HTTPConnection(*listener.getsockname(), timeout=HANG_S)) as connection:
            connection.request("GET", "/")
            return int(connection.getresponse().read())

    (tmp_path / "gunicorn.conf.py").write_text("import os\ndef post_worker_init(worker): os.write(1, b'ready\\n')")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [
            *("-m", "gunicorn", "tests.e2e.forking.app", "--no-control-socket", "--log-level=warning"),
            *(f"--bind=fd://{listener.fileno()}", "--workers=2", f"--worker-class={worker}"),
            *(["--threads=4"] if worker == "gthread" else []),
            *(["--preload"] if preload else []),
        ]
        prefix = f"{worker}/{preload}/"
        with python(cluster, *command, prefix=prefix, cwd=tmp_path, pass_fds=[listener.fileno()]) as server:
            assert [server.stdout.readline(), server.stdout.readline()] == ["ready\n"] * 2
            with ThreadPoolExecutor(6) as pool:
                assert sorted(pool.map(request, range(24))) == list(range(1, 25))
            server.terminate()
            assert output_of(server) == ""


@pytest.mark.long
@pytest.mark.parametrize(("option", "imports"), [("--preload", 1), ("--worker-class=gevent", 2)])
def test_prometheus_scrapes_the_sums_of_two_gunicorn_workers(cluster: Cluster, option, imports, tmp_path: Path) -> None:
    async def check() -> None:
        await scraper.until_ready()
        await scraper.until('ostraka_client_leases_lost_total{client="web",kind="lock"}', 2)
        await scraper.until('ostraka_client_calls_total{operation="put",outcome="ok"}', 6)
        await scraper.until('ostraka_client_call_duration_seconds_bucket{operation="put",le="+Inf"}', 6)
        assert scraper.value('ostraka_client_calls_total{operation="ping"}') == imports
        assert scraper.value("ostraka_client_retries_total") is not None

    module = "tests.e2e.forking.metered"
    (tmp_path / "gunicorn.conf.py").write_text(f"def post_worker_init(worker): import {module}; {module}.work()")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [
            *("-m", "gunicorn", module, "--no-control-socket", option, "--workers=2"),
            *(f"--bind=fd://{listener.fileno()}", f"--env=PROMETHEUS_MULTIPROC_DIR={tmp_path}"),
        ]
        with python(cluster, *command, cwd=tmp_path, pass_fds=[listener.fileno()]) as server:
            with prometheus(tmp_path / "prometheus", [f"127.0.0.1:{listener.getsockname()[1]}"]) as scraper:
                asyncio.run(check())
            server.terminate()
            assert "the balancer's metrics are absent" in output_of(server)


def test_celery_prefork(cluster: Cluster, tmp_path: Path) -> None:
    command = "-m celery --quiet -A tests.e2e.forking.tasks worker --concurrency=2"
    with (
        Client(cluster.endpoints, ca=cluster.ca) as client,
        client.watch(prefix="celery/done/") as done,
        python(cluster, *command.split(), prefix="celery/", cwd=tmp_path) as worker,
    ):
        keys = {event.key for _, event in zip(range(6), done.events(HANG_S), strict=False)}
        os.killpg(worker.pid, signal.SIGKILL)  # An orderly shutdown takes several seconds.
        printed = worker.communicate()[0]
    assert keys == {b"celery/done/%d" % number for number in range(1, 7)}, printed
    assert "Traceback" not in printed
