"""A client that an application has created at import uses the test cluster, and leaves the real cluster alone."""

import select
import socket

import pytest

from ostraka.testing import Cluster
from tests.client.testing.projects import run

__all__ = ["run"]

pytestmark = [pytest.mark.e2e, pytest.mark.long]

SHOP = """
import os, queue
from ostraka import Client, aio

client = Client.from_env(timeout=60)
by_hand = Client(os.environ["OSTRAKA_ENDPOINTS"], timeout=60, token_file=os.environ["OSTRAKA_TOKEN_FILE"])
default = Client(timeout=60)
configured = Client("localhost:" + os.environ["OSTRAKA_ENDPOINTS"].split(":")[1], timeout=60)
secure = Client("ostrakas://" + os.environ["OSTRAKA_ENDPOINTS"], timeout=60)
aio_client = aio.Client.from_env(timeout=60)
assert client.get("order").text == "paid"
flags = client.cache(prefix="flags/")
jobs = client.queue("jobs")
singleton = client.lock("singleton", timeout=600)
singleton.acquire()
events = queue.Queue()

@client.on_change(prefix="flags/")
def record(event):
    events.put(event.value)
"""

TESTS = """
import asyncio, functools, os, pytest, ostraka, shop
from ostraka.testing import Cluster, real_clients

REAL, TOKEN_FILE = os.environ["OSTRAKA_ENDPOINTS"], os.environ["OSTRAKA_TOKEN_FILE"]
explicit = ostraka.Client("localhost:" + REAL.split(":")[1])
lazy = functools.cache(lambda: ostraka.Client.from_env(timeout=60))
lazy_by_hand = functools.cache(lambda: ostraka.Client(REAL, token_file=TOKEN_FILE, timeout=60))

@pytest.fixture
def ostraka_options():
    return {"nodes": 1}

@pytest.fixture(scope="session")
def real():
    with real_clients(), ostraka.Client(REAL, token_file=TOKEN_FILE, timeout=60) as client:
        yield client

@pytest.fixture
def seeded():
    shop.client.put("seed", "1")
    yield
    shop.client.delete("order")

@pytest.mark.parametrize("ostraka_options", [{"nodes": 1}, {"nodes": 1}, {"nodes": 1, "zones": 1}])
def test_clients_follow(real, seeded, ostraka_cluster, ostraka_client):
    for client in (shop.client, shop.by_hand, shop.default, shop.configured, shop.secure, lazy()):
        assert ostraka_cluster.endpoints in repr(client)
        client.increment("count")
    assert ostraka_cluster.endpoints in repr(ostraka.Client())
    assert all(ostraka_cluster.endpoints in repr(client) for client in (explicit, lazy_by_hand()))
    assert asyncio.run(shop.aio_client.increment("count")) == 7
    assert (ostraka_client.get("seed").text, real.get("order").text) == ("1", "paid")
    shop.jobs.put("job")
    with shop.jobs.take(timeout=60) as job:
        assert job.text == "job"
    assert shop.client.lock("singleton").acquire(blocking=False)

@pytest.mark.parametrize("value", [b"1", b"2"])
def test_caches_and_subscriptions_follow(real, ostraka_client, value):
    assert dict(shop.flags) == {}
    real.put("flags/real", "on")
    ostraka_client.put("flags/test", value)
    shop.flags.sync()
    assert dict(shop.flags) == {b"flags/test": value}
    assert shop.events.get(timeout=60) == value

@pytest.fixture(scope="session")
def runner():
    with asyncio.Runner() as runner:
        runner.run(shop.aio_client.ping())
        yield runner
        runner.run(shop.aio_client.close())

def test_a_connected_asyncio_client_follows(runner, ostraka_client):
    runner.run(shop.aio_client.put("order", "cancelled"))
    assert ostraka_client.get("order").text == "cancelled"

def test_the_token_is_that_of_the_test(ostraka_cluster, monkeypatch):
    shop.client.put("other", "1")
    monkeypatch.setenv("OSTRAKA_TOKEN", ostraka_cluster.add_user("shop", prefix="orders/"))
    shop.client.put("orders/1", "paid")
    with pytest.raises(ostraka.PermissionDenied):
        shop.client.put("other", "2")

@pytest.fixture(scope="module")
def between_tests():
    return lazy_by_hand().get("order")

def test_a_client_that_a_test_has_created_stays_redirected(between_tests):
    assert between_tests is None

def test_a_real_client_follows_after_its_block_or_on_request(real, ostraka_cluster):
    with real_clients():
        client = ostraka.Client(REAL, token_file=TOKEN_FILE, timeout=60)
        assert client.get("order").text == "paid" and shop.client.get("order") is None
    assert client.get("order") is None

    with ostraka_cluster.redirect(real):
        assert real.get("order") is None
    assert real.get("order").text == "paid"

def test_a_client_of_another_test_cluster_stays(request, monkeypatch):
    with Cluster(1) as own:
        monkeypatch.setenv("OSTRAKA_ENDPOINTS", own.endpoints)
        client = ostraka.Client.from_env()
        request.getfixturevalue("ostraka_cluster")
        assert own.endpoints in repr(client)

def test_without_the_fixtures_the_real_cluster_is_not_used_either(real):
    assert shop.client.get("order") is None and real.lock("singleton").locked()
    shop.flags.sync()
    assert dict(shop.flags) == {}
"""


def test_the_clients_of_an_application_use_the_test_cluster(run):
    with Cluster(1) as real:
        client = real.client(timeout=60)
        client.put_many({"order": "paid", "flags/real": "on"})
        real.add_user("someone", prefix="none/")
        variables = {"OSTRAKA_ENDPOINTS": real.endpoints, "OSTRAKA_TOKEN_FILE": str(real.admin_token_file)}
        conftest = f"import os\ndel os.environ['OSTRAKA_CA']\nos.environ.update({variables})"
        output = run(conftest=conftest, shop=SHOP, test_shop=TESTS)
        assert "\n11 passed in" in output and "Warning" not in output, output
        assert [row.key for row in client.range(prefix="")] == [b"flags/real", b"order"]


SETTINGS = """
import os, ostraka

def start():
    return ostraka.Client.from_env(timeout=60).cache(prefix="flags/", fallback_file="settings.cache")

def start_by_hand():
    client = ostraka.Client(os.environ["OSTRAKA_ENDPOINTS"], timeout=60)
    return client.cache(prefix="flags/", fallback_file="settings.cache")

flags = start()
"""

TESTS_OF_SETTINGS = """
import pathlib, pytest, settings

settings.start().close()  # This waits until the file has been written.
SAVED = pathlib.Path("settings.cache").read_bytes()

@pytest.fixture
def ostraka_options():
    return {"nodes": 1}

@pytest.mark.parametrize("cache", [lambda: settings.flags, settings.start, settings.start_by_hand])
def test_the_file_is_neither_read_nor_written(cache, ostraka_client):
    with cache() as flags:
        assert (dict(flags), flags.current) == ({}, True)
        ostraka_client.put("flags/test", "on")
        flags.sync()
    assert pathlib.Path("settings.cache").read_bytes() == SAVED

def test_a_client_of_the_kit_uses_a_file(ostraka_client, tmp_path):
    ostraka_client.cache(prefix="flags/", fallback_file=tmp_path / "own.cache").close()
    assert (tmp_path / "own.cache").exists()
"""


def test_a_redirected_client_ignores_the_fallback_file(run):
    with Cluster(1) as real:
        real.client(timeout=60).put("flags/real", "on")
        conftest = f"import os\ndel os.environ['OSTRAKA_CA']\nos.environ['OSTRAKA_ENDPOINTS'] = {real.endpoints!r}"
        output = run(conftest=conftest, settings=SETTINGS, test_settings=TESTS_OF_SETTINGS)
        assert "\n4 passed in" in output, output


BILLING = """
import os
from ostraka import Client

client = Client(os.environ["REAL"], timeout=60)

def bill(order):
    client.put(order, os.environ["OSTRAKA_ENDPOINTS"])
"""

POOL_TESTS = """
import multiprocessing.util, tempfile, pytest, billing
from concurrent.futures import ProcessPoolExecutor

# A fork server cannot bind its socket if TMPDIR has 76 to 79 characters, and that length depends on the test run.
tempfile.tempdir = "/tmp"
multiprocessing.util.get_temp_dir()
tempfile.tempdir = None

def bill_in_a_pool(method, order, is_nested):
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context(method)) as pool:
        work = (bill_in_a_pool, "spawn", order, False) if is_nested else (billing.bill, order)
        pool.submit(*work).result()

@pytest.mark.parametrize(
    ("ostraka_options", "method", "is_nested"),
    [
        ({"nodes": 1}, "spawn", False),
        ({"nodes": 1}, "forkserver", True),
        ({"nodes": 1, "zones": 1}, "forkserver", False),  # The fork server has the first cluster in its environment.
    ],
)
def test_workers_follow(ostraka_cluster, ostraka_client, method, is_nested):
    bill_in_a_pool(method, "order", is_nested)
    assert ostraka_client.get("order").text == ostraka_cluster.endpoints
"""

ONE_NODE = """
import os, pytest
os.environ["REAL"] = {real!r}

@pytest.fixture(scope="session")
def ostraka_session_options():
    return {{"nodes": 1}}
"""


@pytest.mark.ci
def test_the_workers_of_a_process_pool_are_redirected_although_they_import_the_application_again(run):
    with socket.create_server(("127.0.0.1", 0)) as real:
        conftest = ONE_NODE.format(real=f"127.0.0.1:{real.getsockname()[1]}")
        output = run(conftest=conftest, billing=BILLING, test_pools=POOL_TESTS)
        assert "3 passed" in output, output
        assert select.select([real], [], [], 0)[0] == []
