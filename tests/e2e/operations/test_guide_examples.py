"""The examples of the manual that test_readme.py cannot run, because they need other packages or their own cluster."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from time import monotonic

import pytest

from ostraka import Client, Compacted
from ostraka.testing import Cluster
from tests.e2e.commands import OSTRAKA, output
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.repo.sources import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.long]

HANG_S = 120


def blocks(page: str, language: str) -> list[str]:
    """Return the code blocks of a page that have this language."""
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / "docs" / f"{page}.md").read_text(), flags=re.DOTALL)


def commands_with(page: str, text: str) -> list[list[str]]:
    """Return the arguments of each `ostraka` command that contains `text`, from the plain blocks of a page."""
    lines = (line.strip().removeprefix("$ ") for block in blocks(page, "text") for line in block.splitlines())
    return [shlex.split(line, comments=True)[1:] for line in lines if line.startswith("ostraka ") and text in line]


def ostraka(cluster: Cluster, *arguments: str) -> str:
    return output(OSTRAKA, f"--endpoints={cluster.endpoints}", f"--timeout={HANG_S}", *arguments)


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.chdir(tmp_path)
    with Cluster(nodes=1, timeout=HANG_S) as cluster:
        yield cluster


USES_OF_THE_LIMITERS = (
    "from fastapi.testclient import TestClient\nprint([TestClient(app).get('/').status_code for _ in range(101)][-2:])",
    "import asyncio\nprint([asyncio.run(may_log_in('ada')) for _ in range(6)].count(True))",
)


@pytest.mark.parametrize(("number", "printed"), [(0, "[200, 429]\n"), (1, "5\n")], ids=["slowapi", "asyncio"])
def test_the_rate_limiters_count_in_the_cluster(cluster: Cluster, number: int, printed: str) -> None:
    Path("limited.py").write_text(blocks("rate-limits", "py")[number] + USES_OF_THE_LIMITERS[number])

    python = ["env", f"OSTRAKA_ENDPOINTS={cluster.endpoints}", sys.executable]
    assert output(*python, "limited.py") == printed
    assert cluster.client().count(prefix="rate-limits/") > 0


def test_celery_beat_records_the_entry_of_the_application(cluster: Cluster) -> None:
    (application,) = blocks("celery", "py")
    Path("shop.py").write_text(application)
    (command,) = blocks("celery", "text")
    program, *arguments = shlex.split(command)
    variables = {**environment(), "OSTRAKA_ENDPOINTS": cluster.endpoints, "CELERY_BROKER_URL": "memory://"}

    with (
        cluster.client().watch(prefix="celery-beat/shop/runs/") as watch,
        subprocess.Popen([*KILL_WITH_PARENT, sys.executable, "-m", program, *arguments], env=variables) as beat,
    ):
        try:
            event = watch.poll(timeout=HANG_S)
        finally:
            beat.kill()
    assert event is not None and event.key == b"celery-beat/shop/runs/report"


def test_a_recent_delete_is_undone_with_the_time_of_its_event(cluster: Cluster) -> None:
    client = cluster.client(timeout=HANG_S)
    orders = {f"orders/{number}".encode(): b"paid" for number in range(1000)}
    client.put_many(orders)
    # The event's time is rounded down to seconds, so the guide's time can be up to 3 seconds before the delete.
    wait_until_the_history_has(client, len(orders), timedelta(seconds=4))
    client.delete(prefix="orders/")

    last_id = 0
    while (events := client.events(after=last_id, wait=HANG_S)) and all(it.kind != "keys_deleted" for it in events):
        last_id = events[-1].id

    (list_events,) = commands_with("recovery", "events")
    (dump,) = commands_with("recovery", "dump")
    (load,) = commands_with("recovery", "load")
    (shown,) = (block for block in blocks("recovery", "text") if "keys_deleted" in block)
    time_index = dump.index("--at") + 1
    margin = time_in(shown) - time_in(dump[time_index])

    dump[time_index] = (time_in(ostraka(cluster, *list_events)) - margin).isoformat()
    ostraka(cluster, *dump)
    ostraka(cluster, *load)
    assert {item.key: item.value for item in client.range(prefix="orders/")} == orders


def time_in(text: str) -> datetime:
    (time,) = re.findall(r"\d{4}-\d\d-\d\dT\S+Z", text)
    return datetime.fromisoformat(time)


def wait_until_the_history_has(client: Client, count: int, age: timedelta) -> None:
    """Wait until the cluster has had `count` orders for at least `age`."""
    deadline = monotonic() + HANG_S
    while monotonic() < deadline:
        try:
            if client.count(prefix="orders/", at=datetime.now(UTC) - age) == count:
                return
        except Compacted:  # The cluster is younger than that.
            continue
    pytest.fail("the history does not have the orders")


@pytest.mark.parametrize(("option", "shards"), [("--shards", 8), ("--split-at", 3), ("--no-split", 1)])
def test_a_restore_chooses_the_boundaries_that_the_guide_says(cluster: Cluster, option: str, shards: int) -> None:
    source = cluster.client(timeout=HANG_S)
    source.put_many({f"orders/{number}": "paid" for number in range(100)})
    source.split("orders/5")
    ostraka(cluster, "backup", "create", "shop.db")

    (restore,) = commands_with("backup", option)
    with Cluster(nodes=1, timeout=HANG_S) as target:
        ostraka(target, *restore)
        client = target.client(timeout=HANG_S)
        assert (len(client.shards().shards), client.count(prefix="orders/")) == (shards, 100)
