"""The shops for FastAPI and Django, as their guides show them: from an installed wheel, under their real servers."""

import json
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from itertools import count
from threading import Event

import pytest

from ostraka.testing import Cluster
from tests.e2e.commands import output, run
from tests.e2e.manual import blocks
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.e2e.polling import wait_until
from tests.e2e.tools import packages
from tests.repo.sources import ROOT

WORKERS = 3
WAIT_S = 120
SENDERS = 6
SERVERS = {
    "uvicorn": ("fastapi", f"uvicorn shop:app --workers {WORKERS} --timeout-worker-healthcheck 120 --fd {{}}"),
    "gunicorn": ("django", f"gunicorn wsgi --workers {WORKERS} --preload --timeout 120 --bind fd://{{}}"),
}
QUEUE_WORKERS = {"fastapi": "shop.py", "django": "worker.py"}


@pytest.mark.parametrize("file", ["django_shop/shop.py", "fastapi_shop/shop.py", "fastapi_shop/test_shop.py"])
def test_the_guide_shows_the_file_of_the_example(file):
    _, code = (ROOT / "examples" / file).read_text().split('"""\n\n', 1)
    assert code in blocks("web-frameworks", "py")


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    directory = tmp_path_factory.mktemp("installed")
    wheel = packages.build(packages.export(directory / "project"), directory / "dist").wheel
    others = ("django", "fastapi", "gunicorn", "httpx2", "pytest", "uvicorn")
    return packages.Environment(directory / "environment", wheel, "[pydantic,server]", *others)


@pytest.fixture(scope="module")
def shared():
    with Cluster(split_at=["orders/"], timeout=120) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared):
    shared.reset()
    return shared


@pytest.fixture
def command(installed, cluster, tmp_path):
    """Return a function that builds a command, which runs in a copy of an example and uses the cluster."""

    def command(framework, line):
        shutil.copytree(ROOT / "examples" / f"{framework}_shop", tmp_path / framework, dirs_exist_ok=True)
        program, *arguments = line.split()
        variables = (f"OSTRAKA_ENDPOINTS={cluster.endpoints}", f"HOME={tmp_path}", f"XDG_RUNTIME_DIR={tmp_path}")
        return ["env", "-C", str(tmp_path / framework), *variables, *installed.command(program), *arguments]

    return command


@pytest.mark.long
@pytest.mark.e2e
def test_the_tests_of_the_examples_pass_and_leave_the_environments_cluster_alone(command, cluster):
    client = cluster.client(timeout=60)
    before = client.position()
    assert "\n5 passed in" in output(*command("fastapi", "pytest -q"))
    django = run(*command("django", "python -m django test --settings settings"))
    assert django.returncode == 0 and "Ran 4 tests" in django.stderr, django.stderr
    assert client.position() == before


@contextmanager
def running(command, log, descriptors=()):
    """Run a server or a worker, and check at the end of the block that SIGTERM stops it cleanly."""
    options = {"env": environment(), "stderr": subprocess.STDOUT, "pass_fds": descriptors}
    with log.open("w") as file, subprocess.Popen([*KILL_WITH_PARENT, *command], stdout=file, **options) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0 and "Traceback" not in log.read_text(), log.read_text()


def request(port, method, path, body=None):
    with closing(HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
        connection.request(method, path, json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read()


class Customers:
    """Threads that place orders and request reports. They repeat an order after status 503, as the guides say."""

    def __init__(self, port):
        self.port, self.placed, self.reports, self.must_stop = port, [], [], Event()
        self._numbers = count()

    def shop(self):
        while not self.must_stop.is_set():
            self._place(next(self._numbers))
            self.reports.append(request(self.port, "POST", "/report")[0])

    def _place(self, number):
        wait_until(lambda: self.order(number, 2) == 200, "an order is accepted", WAIT_S)
        self.placed.append(number)

    def order(self, number, quantity):
        status, body = request(self.port, "PUT", f"/orders/{number}", {"item": "tea", "quantity": quantity})
        assert status in (200, 422, 503), body
        return status


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.parametrize("server", SERVERS)
def test_every_order_is_shipped_once_although_leaders_are_killed(server, command, cluster, tmp_path):
    (framework, line), client = SERVERS[server], cluster.client(timeout=60)
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        web = command(framework, line.format(listener.fileno()))
        stack.enter_context(running(web, tmp_path / "web.log", [listener.fileno()]))
        stack.enter_context(running(command(framework, f"python {QUEUE_WORKERS[framework]}"), tmp_path / "worker.log"))

        customers = Customers(listener.getsockname()[1])
        with ThreadPoolExecutor(SENDERS) as threads:
            senders = [threads.submit(customers.shop) for _ in range(SENDERS)]

            def has_sender_ended():
                return any(each.done() for each in senders)

            def wait_for_orders():
                goal = len(customers.placed) + 20
                wait_until(lambda: len(customers.placed) >= goal or has_sender_ended(), "orders are placed", WAIT_S)

            try:
                wait_until(lambda: client.get("shipped/tea") or has_sender_ended(), "an order is shipped", WAIT_S)
                for key in ("orders/", "_recipes/"):
                    cluster.heal()
                    wait_for_orders()
                    cluster.leader(key).kill()
                    wait_for_orders()
            finally:
                customers.must_stop.set()
        for each in senders:
            each.result()

        wait_until(lambda: client.queue("shipments").size() == 0, "all orders are shipped", WAIT_S)
        assert client.count(prefix="orders/") == len(customers.placed) >= 80
        assert int(client.get("shipped/tea").text) == 2 * len(customers.placed)
        assert {200} <= set(customers.reports) <= {200, 409, 503}

        # The caches still follow the configuration. The order exists, so an accepted request changes nothing.
        client.put("config/quantity-max", "1")
        wait_until(lambda: all(customers.order(0, 2) == 422 for _ in range(10 * WORKERS)), "the limit applies", WAIT_S)
