"""Fixtures with a wider scope, `unittest` classes and unrelated tests of the same run use the test cluster."""

import os
import subprocess
import sys
from contextlib import closing

import pytest

from ostraka.testing import Cluster, _pool
from tests.client.testing.projects import run

__all__ = ["run"]

pytestmark = [pytest.mark.e2e, pytest.mark.long]

SHOP = """
import functools, os, ostraka, ostraka.aio

ADDRESS = os.environ["OSTRAKA_ENDPOINTS"]
client = ostraka.Client.from_env(timeout=60)
aio_client = ostraka.aio.Client.from_env(timeout=60)
unused_by_fixtures = ostraka.Client.from_env(timeout=60)
lazy = functools.cache(lambda: ostraka.Client(ADDRESS, timeout=60))
"""

CONFTEST = """
import os, pytest
del os.environ["OSTRAKA_CA"]
os.environ["OSTRAKA_ENDPOINTS"] = {endpoints!r}

@pytest.fixture(scope="session")
def ostraka_session_options():
    return dict(nodes=1)
"""

FIRST = """
import shop

def setup_module():
    shop.client.put("mode", "set up")

def test_without_a_fixture():
    assert shop.client.get("mode").text == "set up"
    shop.lazy().put("mode", "lazy")
"""

SECOND = """
import asyncio, pytest, shop

@pytest.fixture(scope="session")
def seeded(ostraka_session_client):
    ostraka_session_client.put_many({"session": "1", "mode": "session"})

@pytest.fixture(scope="module")
def started(seeded):
    shop.client.put("mode", "module")
    shop.client.put("expiring", "1", ttl=3600)
    with shop.client.lock("singleton", timeout=600) as lock:
        yield lock
        shop.client.put("mode", "stopped", fence=lock)
    asyncio.run(shop.aio_client.close())

def contents(client):
    return {row.key.decode(): row.text for row in client.range(prefix="")}

@pytest.mark.parametrize("leave", ["changes", "a killed node", "a killed node"])
def test_each_test_starts_with_the_fixtures_data(ostraka_cluster, ostraka_client, started, leave):
    assert contents(ostraka_client) == {"session": "1", "mode": "module", "expiring": "1"}
    assert ostraka_client.ttl("expiring") and started.owned()
    assert shop.unused_by_fixtures.lock("forgotten").acquire()
    shop.client.put_many({"mode": "test", "other": "1"})
    shop.client.delete("session")
    ostraka_cluster.advance_time(3600)
    if leave == "a killed node":
        ostraka_cluster.nodes[0].kill()

@pytest.mark.parametrize("ostraka_options", [{"nodes": 1, "zones": 1}])
def test_a_cluster_with_other_options_gets_a_copy(ostraka_client, started):
    assert contents(ostraka_client) == contents(shop.client) == {"session": "1", "mode": "module", "expiring": "1"}
"""

THIRD = """
import asyncio, pytest, shop
from test_2 import contents

@pytest.mark.parametrize("key", ["m", "n"])
def test_the_data_of_a_module_ends_with_it_and_a_replaced_cluster_gets_the_rest(ostraka_client, key):
    assert contents(ostraka_client) == contents(shop.client) == {"session": "1", "mode": "session"}
    assert asyncio.run(shop.aio_client.get("mode")).text == "session"
    ostraka_client.split(key, timeout=60)
"""

CASES = """
import unittest, shop
from ostraka.testing import ClusterMixin

class First(unittest.TestCase):
    def test_without_the_mixin(self):
        shop.client.put("mode", "first")

class Second(ClusterMixin, unittest.TestCase):
    ostraka_options = {"nodes": 1}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        shop.client.put("seed", "class")

    def test_1(self):
        assert [(row.key, row.text) for row in self.ostraka_client.range(prefix="")] == [(b"seed", "class")]
        shop.client.put_many({"seed": "test", "mode": "test"})
        self.ostraka_cluster.nodes[0].kill()

    test_2 = test_1
"""


@pytest.fixture(scope="module")
def real():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def untouched(real):
    """Check after the test that nothing was written to the real cluster."""
    real.reset()
    client = real.client(timeout=60)
    before = client.position()
    yield
    assert client.position() == before


def test_fixtures_of_any_scope_use_the_test_cluster(run, real, untouched):
    conftest = CONFTEST.format(endpoints=real.endpoints)
    output = run(conftest=conftest, shop=SHOP, test_1=FIRST, test_2=SECOND, test_3=THIRD)
    assert "\n7 passed in" in output and "Warning" not in output, output


def test_a_run_without_the_fixtures_uses_the_environment(run, real):
    output = run(conftest=CONFTEST.format(endpoints=real.endpoints), shop=SHOP, test_1=FIRST)
    assert "\n1 passed in" in output, output
    assert real.client(timeout=60).get("mode").text == "lazy"


def test_the_mixin_works_with_pytest(run, real, untouched):
    output = run(conftest=CONFTEST.format(endpoints=real.endpoints), shop=SHOP, test_cases=CASES)
    assert "\n3 passed in" in output, output


def test_the_mixin_works_with_unittest_and_leaves_no_files(tmp_path, real, untouched):
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "test_cases.py").write_text(CASES)
    (temporary := tmp_path / "temporary").mkdir()
    variables = os.environ | {"OSTRAKA_ENDPOINTS": real.endpoints, "TMPDIR": str(temporary)}
    command = [sys.executable, "-W", "error", "-m", "unittest"]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert "Ran 3 tests" in done.stderr and done.stderr.endswith("\nOK\n"), done.stderr
    assert list(temporary.iterdir()) == []


def test_where_nodes_cannot_run_other_tests_still_run_without_the_real_cluster(monkeypatch):
    monkeypatch.setattr(_pool, "unavailable", lambda: "the server extra is missing")
    monkeypatch.setenv("OSTRAKA_ENDPOINTS", "real.invalid:7401")
    with closing(_pool.Pool({})) as pool, pool.guard():
        assert os.environ["OSTRAKA_ENDPOINTS"] == _pool.NOWHERE
    assert os.environ["OSTRAKA_ENDPOINTS"] == "real.invalid:7401"
