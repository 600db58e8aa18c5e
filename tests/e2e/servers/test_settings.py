"""Under each server of docs/develop/processes.md, a new worker has the last valid settings, whatever has happened."""

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import pytest
from celery import Celery

from ostraka.testing import Cluster
from tests.e2e.harness import tool
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.e2e.polling import HANG_S, wait_until
from tests.e2e.servers.page import write_programs

pytestmark = [pytest.mark.e2e, pytest.mark.long]

KEY = "settings/shop/limits/page-size"
UWSGI = "uwsgi --http-socket=fd://FD --module=wsgi --master --processes=2 --enable-threads"
BROKER = {"data_folder_in": "broker", "data_folder_out": "broker", "control_folder": "control", "polling_interval": 0.1}


class Site:
    """A directory with the page's programs, in which servers are started one after another."""

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        self.directory = directory
        self.log = directory / "log"
        self._variables = {"OSTRAKA_ENDPOINTS": cluster.endpoints, "SHOP_ADDRESS": "shop:80"}
        write_programs(directory)

    @contextmanager
    def running(self, command: str, log: str = "log", **options) -> Iterator[subprocess.Popen]:
        """Run a command during a block, and then kill it, so that no exit handler can write the fallback file."""
        program, *arguments = command.split()
        with (
            open(self.directory / log, "w") as output,
            subprocess.Popen(
                [*KILL_WITH_PARENT, tool(program), *arguments],
                cwd=self.directory,
                env=environment() | self._variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                **options,
            ) as process,
        ):
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                sys.stderr.write((self.directory / log).read_text())  # pytest shows this after a failure.

    def logged(self, pattern: str) -> str:
        """Wait until the log has a match, and return its group."""
        wait_until(lambda: re.search(pattern, self.log.read_text()), f"the log has {pattern!r}")
        return re.search(pattern, self.log.read_text())[1]


def first_response(command: str, site: Site) -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        descriptor = listener.fileno()
        with (
            site.running(command.replace("FD", str(descriptor)), pass_fds=[descriptor]),
            closing(HTTPConnection(*listener.getsockname(), timeout=HANG_S)) as connection,
        ):
            connection.request("GET", "/")
            return connection.getresponse().read().decode()


def first_celery_result(site: Site) -> str:
    (site.directory / "broker").mkdir(exist_ok=True)
    settings = (
        f"broker_url = 'filesystem://'\nbroker_transport_options = {BROKER}\nworker_proc_alive_timeout = {HANG_S}"
    )
    (site.directory / "celeryconfig.py").write_text(f"{settings}\nworker_enable_remote_control = False\n")

    with Celery(broker="filesystem://", set_as_current=False) as app:
        folders = {name: str(site.directory / folder) for name, folder in BROKER.items() if "folder" in name}
        app.conf.broker_transport_options = folders
        app.send_task("tasks.page_size")
    with site.running("celery -A tasks --config=celeryconfig worker --concurrency=1 --loglevel=info"):
        return site.logged(r"tasks.page_size\S+ (?:succeeded in \S+|raised unexpected:) (.*)\n")


def first_rq_result(site: Site) -> str:
    address = site.directory / "redis.sock"
    url = "unix:///proc/self/cwd/redis.sock"  # The path of a socket has a short length limit.
    address.unlink(missing_ok=True)
    with site.running("redis-server --port 0 --unixsocket redis.sock", log="redis.log"):
        wait_until(address.exists, "Redis listens")
        with site.running(f"rq enqueue --url {url} shop.page_size") as enqueue:
            assert enqueue.wait(HANG_S) == 0
        with site.running(f"rq worker --url {url} --verbose"):
            site.logged("(work horse finished)")
    return site.logged(r"(?:: result:|Traceback) (.*)\n")


SERVERS = {
    "gunicorn": partial(first_response, "gunicorn wsgi --no-control-socket --bind=fd://FD --workers=2"),
    "uwsgi": partial(first_response, UWSGI),
    "uwsgi-lazy-apps": partial(first_response, f"{UWSGI} --lazy-apps"),
    "uwsgi-fork-hooks": partial(first_response, f"{UWSGI} --py-call-uwsgi-fork-hooks"),
    "uvicorn": partial(first_response, "uvicorn asgi:app --fd=FD"),
    "celery": first_celery_result,
    "rq": first_rq_result,
}
"""Each function starts a server, and returns the page size that its first request or job has seen."""


@pytest.fixture(scope="module")
def shared():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared):
    shared.heal()
    shared.client(timeout=HANG_S).put(KEY, "50")
    return shared


@pytest.mark.parametrize("name", SERVERS)
def test_a_worker_that_starts_after_a_typo_or_during_an_outage_serves_the_last_valid_value(name, cluster, tmp_path):
    site = Site(tmp_path, cluster)
    page_size = partial(SERVERS[name], site)
    assert page_size() == "50"

    cluster.client(timeout=HANG_S).put(KEY, "6O")
    assert page_size() == "50"

    cluster.nodes[0].kill()
    assert page_size() == "50"
    assert "can hang" not in site.log.read_text()


def test_a_call_in_the_master_of_uwsgi_names_the_missing_options(cluster, tmp_path):
    site = Site(tmp_path, cluster)
    with open(tmp_path / "wsgi.py", "a") as program:
        program.write("shop.page_size()\n")
    with site.running(UWSGI.replace("fd://FD", "127.0.0.1:0")):
        assert site.logged("run uWSGI with (.*),") == "--lazy-apps or --py-call-uwsgi-fork-hooks"
