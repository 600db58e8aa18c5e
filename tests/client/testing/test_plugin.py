"""The pytest plugin, as a user's project loads it: through the entry point in pyproject.toml, in a new process."""

import re

import pytest

from tests.client.testing.projects import run as run
from tests.repo.sources import ROOT

pytestmark = pytest.mark.e2e

GUIDE = (ROOT / "docs" / "develop" / "testing-applications.md").read_text()
EXAMPLES = re.findall(r"```python\n(.*?)```", GUIDE, flags=re.DOTALL)
ONE_NODE = """
import pytest

@pytest.fixture
def ostraka_options():
    return {"nodes": 1}
"""


UNRELATED = """
import sys

def test_unrelated(pytestconfig):
    plugin = pytestconfig.pluginmanager.get_plugin("ostraka.testing.plugin")
    assert pytestconfig.pluginmanager.get_hookcallers(plugin) == []
    loaded = {name for name in sys.modules if name.startswith(("ostraka", "google.protobuf", "grpc", "h2"))}
    assert loaded == {"ostraka", "ostraka.testing", "ostraka.testing.plugin"}
"""


@pytest.mark.parametrize("conftest", ["", "pytest_plugins = ['ostraka.testing.plugin']"], ids=["found", "also listed"])
def test_loading_the_plugin_imports_neither_protobuf_nor_the_sdk(run, conftest):
    output = run(conftest=conftest, test_unrelated=UNRELATED)
    assert "1 passed in" in output, output


WITH_SETTINGS = """
import asyncio, pytest, ostraka

@pytest.fixture
def ostraka_options():
    return {"nodes": 1, "settings": {"limits.value_bytes_max": 2000}}

def test_limit(ostraka_aio_client):
    async def main():
        async with ostraka_aio_client as client:
            await client.put("key", bytes(2000))
            with pytest.raises(ostraka.TooLarge):
                await client.put("key", bytes(2001))

    asyncio.run(main())
"""


def test_the_asyncio_client_reaches_a_cluster_with_the_chosen_settings(run):
    output = run(test_settings=WITH_SETTINGS)
    assert "1 passed in" in output, output


UNTIDY = """
import os, pytest, ostraka

seen = []

@pytest.mark.parametrize("leave", ["a killed node", "a paused node", "a split", "a closed cluster", "nothing"])
def test_untidy(ostraka_cluster, ostraka_client, leave):
    seen.append(ostraka_cluster)
    assert (list(ostraka_client.range(prefix="")), ostraka_client.leases()) == ([], [])
    assert len(ostraka_client.shards().shards) == 1
    assert os.environ["OSTRAKA_ENDPOINTS"] == ostraka_cluster.endpoints
    with ostraka.Client.from_env() as client:
        client.put("key", "value")
        assert client.lock("job", timeout=600, renew=False).acquire(blocking=False)
    {
        "a killed node": ostraka_cluster.nodes[0].kill,
        "a paused node": ostraka_cluster.nodes[0].pause,
        "a split": lambda: ostraka_client.split("m", timeout=60),
        "a closed cluster": ostraka_cluster.close,
        "nothing": lambda: None,
    }[leave]()

def test_a_cluster_is_replaced_only_if_it_cannot_be_reset():
    assert [seen.index(each) for each in seen] == [0, 0, 0, 3, 4]
    assert "OSTRAKA_CA" not in os.environ
"""


@pytest.mark.long
def test_the_guide_and_the_isolation_of_tests_with_xdist(run):
    """The guide's examples and the untidy tests pass, and the fenced example fails without its fence."""
    (fenced,) = (text for text in EXAMPLES if "break_lock" in text)
    output = run(
        *("-n2", "--dist=loadfile"),
        test_guide="\n".join(EXAMPLES),
        test_unfenced=ONE_NODE + fenced.replace('{order}"):', '{order}", fence=False):'),
        test_untidy=ONE_NODE + UNTIDY,
    )
    assert f"\n1 failed, {GUIDE.count('def test_') + 6} passed in" in output, output
    assert "FAILED test_unfenced.py" in output and "assert b'stale' == b'new'" in output, output
    assert re.search(r"Ostraka node logs -+\nlog of n1 \(running\):\n(.*\n)*.*lock released by force", output), output
