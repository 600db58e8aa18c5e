"""The programs of docs/develop/processes.md, under the real servers, from their start to SIGTERM."""

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from celery import Celery

from ostraka import Client, Position
from ostraka.testing import Cluster
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.e2e.polling import HANG_S, wait_until
from tests.e2e.servers.page import write_programs

pytestmark = pytest.mark.e2e

HEALTH_CHECK_S = 20
"""The time that uvicorn gives a worker to start. It also waits that long for a worker that exits during a ping."""
WORKERS = 2
RECYCLED_AFTER = 3
"""The number of requests or tasks after which a server replaces a worker."""

_GUNICORN = f"gunicorn probe --no-control-socket --bind=fd://FD --workers={WORKERS} --max-requests={RECYCLED_AFTER}"
SERVERS = {
    "gunicorn": ("wsgi", _GUNICORN),
    "gunicorn-without-preload": ("wsgi", _GUNICORN),
    "uvicorn": (
        "asgi",
        f"uvicorn probe:asgi --port=PORT --workers={WORKERS} --limit-max-requests={RECYCLED_AFTER} "
        f"--timeout-worker-healthcheck={HEALTH_CHECK_S}",
    ),
    "celery": ("tasks", f"celery -A probe worker --concurrency={WORKERS} --max-tasks-per-child={RECYCLED_AFTER}"),
}
"""The module of the page that each server runs, and its command."""


class Server:
    """A running server, as its users and the probe show it."""

    def __init__(self, process: subprocess.Popen, directory: Path, module: str, port: int) -> None:
        self.process = process
        self.directory = directory
        self.prefix = "workers/shop/" if module == "tasks" else "services/shop/"
        self._module = module
        self._port = port

    def reports(self) -> dict[int, str]:
        """Return the settings that each running worker sees, by its process ID."""
        assert self.process.poll() is None, "the server has stopped"
        reports = {}
        for file in (self.directory / "reports").iterdir():
            with suppress(ProcessLookupError):
                os.kill(int(file.name), 0)
                reports[int(file.name)] = file.read_text()
        reports.pop(self.process.pid, None)
        return reports

    def wait_for_workers(self, settings: str = ".*", *, instead_of: set[int] = frozenset()) -> set[int]:
        """Wait until all workers run and see settings that match a pattern, and return their process IDs."""

        def are_ready() -> bool:
            reports = self.reports()
            is_complete = len(reports) == WORKERS and instead_of.isdisjoint(reports)
            return is_complete and all(re.fullmatch(settings, each) for each in reports.values())

        wait_until(are_ready, f"all workers see {settings!r}")
        return set(self.reports())

    def send(self, name: str, count: int = 1) -> None:
        """Send requests or tasks. The requests share a connection if the server allows that."""
        if self._module == "tasks":
            with Celery(broker="filesystem://", set_as_current=False) as app:
                folders = dict.fromkeys(("data_folder_in", "data_folder_out"), str(self.directory / "broker"))
                app.conf.broker_transport_options = {**folders, "control_folder": str(self.directory / "control")}
                for _ in range(count):
                    app.send_task(name or "tasks.page_size")
            return

        with closing(HTTPConnection("127.0.0.1", self._port, timeout=HANG_S)) as connection:
            for _ in range(count):
                connection.request("GET", f"/{name}")
                assert connection.getresponse().read().isdigit()

    def recycle_a_worker(self) -> None:
        before = set(self.reports())
        self.send("", RECYCLED_AFTER if self._module == "asgi" else WORKERS * RECYCLED_AFTER - 1)
        wait_until(lambda: before - set(self.reports()), "a worker is recycled")


@contextmanager
def running(name: str, cluster: Cluster, directory: Path) -> Iterator[Server]:
    write_programs(directory)
    if name == "gunicorn-without-preload":
        with open(directory / "gunicorn.conf.py", "a") as configuration:
            configuration.write("preload_app = False\n")
    (directory / "probe.py").symlink_to(Path(__file__).with_name("probe.py"))
    for folder in ("reports", "broker"):
        (directory / folder).mkdir()

    module, command = SERVERS[name]
    with socket.create_server(("127.0.0.1", 0)) as listener, open(directory / "log", "w") as log:
        port = listener.getsockname()[1]
        program, *arguments = command.replace("FD", str(listener.fileno())).replace("PORT", str(port)).split()
        if "FD" not in command:
            listener.close()

        variables = {"OSTRAKA_ENDPOINTS": cluster.endpoints, "SHOP_ADDRESS": f"127.0.0.1:{port}", "PAGE_MODULE": module}
        with subprocess.Popen(
            [*KILL_WITH_PARENT, sys.executable, Path(sys.executable).with_name(program), *arguments],
            cwd=directory,
            env=environment() | variables,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[listener.fileno()] if "FD" in command else [],
            start_new_session=True,
        ) as process:
            try:
                yield Server(process, directory, module, port)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                sys.stderr.write((directory / "log").read_text())  # pytest shows this after a failure.


def change_settings(client: Client, server: Server, page_size: int, level: str) -> set[int]:
    """Change both settings, and wait until every worker sees them. Return the workers."""
    client.put_many({"settings/shop/limits/page-size": str(page_size), "settings/shop/log-level": level})
    return server.wait_for_workers(f"{page_size} {level}")


def fewest_keys(client: Client, prefix: str, since: Position) -> int:
    """Return the smallest number of keys that a lookup could have found at any revision since a position."""
    fewest = count = client.count(prefix=prefix, revision=since)
    for event in client.watch(prefix=prefix, after=since, until=client.position()):
        count += -1 if event.kind == "delete" else event.version == 1
        fewest = min(fewest, count)
    return fewest


@pytest.mark.parametrize("name", SERVERS)
def test_a_server_stays_listed_and_its_workers_see_every_setting(name: str, tmp_path: Path) -> None:
    with Cluster(1) as cluster, cluster.client(timeout=HANG_S) as client:
        # The server starts during an outage.
        (node,) = cluster.nodes
        node.kill()
        with running(name, cluster, tmp_path) as server:
            server.wait_for_workers()
            cluster.heal()
            change_settings(client, server, 10, "DEBUG")
            key_count = WORKERS if name == "uvicorn" else 1
            wait_until(lambda: client.count(prefix=server.prefix) == key_count, "the server is registered")
            listed_since = client.position()

            server.recycle_a_worker()
            workers = change_settings(client, server, 20, "ERROR")

            server.process.send_signal(signal.SIGHUP)
            server.wait_for_workers("20 ERROR", instead_of=workers)
            workers = change_settings(client, server, 30, "DEBUG")

            # A worker is replaced during an outage.
            node.kill()
            os.kill(min(workers), signal.SIGTERM)
            server.wait_for_workers(instead_of={min(workers)})
            cluster.heal()
            change_settings(client, server, 40, "ERROR")

            client.put("settings/shop/limits/page-size", "5O")
            wait_until(lambda: (tmp_path / "log").read_text().count("keeps the last valid") >= WORKERS, "it is logged")
            server.wait_for_workers("40 ERROR")
            assert fewest_keys(client, server.prefix, listed_since) > 0

            check_deregistration_precedes_draining(client, server)

    log = (tmp_path / "log").read_text()
    assert not re.search("taken over|was forked|Traceback", log)


def check_deregistration_precedes_draining(client: Client, server: Server) -> None:
    def running_keys() -> set[int]:
        """A worker that has stopped during the outage has left its key to expire."""
        return {int(each.key.rpartition(b"/")[2]) for each in client.range(prefix=server.prefix)} & processes

    processes = {server.process.pid, *server.reports()}
    wait_until(running_keys, "the server is registered")
    with ThreadPoolExecutor(1) as pool:
        try:
            response = pool.submit(server.send, "hold")
            wait_until((server.directory / "held").exists, "a request is in progress")
            server.process.terminate()
            wait_until(lambda: not running_keys(), "the server is deregistered")
            assert server.process.poll() is None
        finally:
            (server.directory / "release").touch()
    response.result()
    assert server.process.wait(HANG_S) == 0
