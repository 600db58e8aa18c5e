"""The programs in examples/, as a reader would run them, against one real cluster."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.e2e.commands import output
from tests.e2e.harness import Cluster, running, until
from tests.e2e.member import DIES_WITH_US, environment
from tests.repo import sources

SAYS = {
    "quickstart.py": ["greeting is hello since revision", "users/grace is Grace", "deleted 3 users"],
    "asyncio_quickstart.py": ["greeting is hello", "sum of squares: 328350"],
    "pages.py": ["page: visits/2026-05-01T08=1 ", "page: visits/2026-05-01T16=4 ", "all day: 24"],
    "history.py": [
        "bread was 12 and is 9",
        "page: prices/bread 9",
        "page: prices/milk 4",
        "bread is still 9, as of ",
        "compacted: the oldest revision that can be read is",
    ],
    "failures.py": ["stored at revision", "permanent error: too large", "retryable error: connection lost"],
    "cluster.py": ["n1 is ready at", "n3 is ready at", "and held by n1 n2 n3"],
    "transactions.py": [
        "ada has it, since revision",
        "grace is too late: ada has it",
        "shop/ada = 25 since",
        "shop/grace = 17 since",
    ],
    "bulk.py": ["2000 puts by 50 threads", "counted: 2000"],
    "feature_flags.py": ["with the flag on: Welcome to the new site!", "with the flag off: Hello."],
}


def test_every_example_is_run() -> None:
    assert {path.name for path in sources.python_files("examples")} == set(SAYS)


@pytest.mark.e2e
def test_the_examples_do_what_they_say(tmp_path: Path) -> None:
    async def run_all() -> None:
        async with running(tmp_path / "cluster") as cluster:
            setting = f"OSTRAKA_ENDPOINTS={','.join(cluster.endpoints)}"
            for name, expected in SAYS.items():
                program = str(sources.ROOT / "examples" / name)
                said = await asyncio.to_thread(output, "env", setting, sys.executable, "-W", "error", program)
                assert [text for text in expected if text not in said] == [], f"{name} said:\n{said}"
            await check_flags_through_a_leader_kill(cluster, setting)

    asyncio.run(run_all())


async def check_flags_through_a_leader_kill(cluster: Cluster, setting: str) -> None:
    """Check that the web service responds during an election, and then follows a change of its flag."""

    def page() -> bytes:
        with build_opener(ProxyHandler({})).open(url, timeout=30) as response:
            return response.read()

    async def has_new_page() -> bool:
        return page() == b"Welcome to the new site!\n"

    command = [*DIES_WITH_US, "env", setting, sys.executable, str(sources.ROOT / "examples" / "feature_flags.py"), "0"]
    with subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE, text=True) as service:
        try:
            url = service.stdout.readline().split()[-1]
            async with cluster.client(timeout=30) as client:
                (await cluster.leader(client)).kill()
                assert page() == b"Hello.\n"
                await client.put("flags/new-greeting", "on")
            await until(has_new_page, "the service has seen the new flag")
        finally:
            service.kill()
