"""Retakes the screenshots of the status page and the data browser.

    .venv/bin/python -m scripts.screenshot         # docs/images/status-page.png: three nodes under a light load
    .venv/bin/python -m scripts.screenshot --map   # docs/images/shard-map.png: nine nodes that repair the loss of one
    .venv/bin/python -m scripts.screenshot --data  # docs/images/data-browser.png: a JSON value and its history
    .venv/bin/python -m scripts.screenshot --locks # docs/images/locks.png: a lock with its holder and its waiters

The script starts a temporary cluster on free ports, and captures the page in headless Chromium. `make tools` installs
Chromium.
"""

import argparse
import asyncio
import json
import random
import tempfile
from collections.abc import Callable, Coroutine
from pathlib import Path

from selenium.webdriver import Chrome

from ostraka._util.clock import BootClock
from ostraka.aio import Client
from ostraka.testing._devcluster.plan import Node
from ostraka.testing._devcluster.ports import HOST
from scripts.documents import ROOT
from tests.e2e.foreground import in_foreground
from tests.e2e.harness import configured, tool, until
from tests.e2e.member import environment
from tests.e2e.tools.browser import browser

PICTURE = ROOT / "docs" / "images" / "status-page.png"
WIDTH = 1200
PREFIXES = ("accounts/", "orders/", "sessions/", "users/")
"""The load uses one shard for each prefix."""
LOAD_SECONDS = 60
"""Long enough to draw the charts of the page, which gain a point every 5 seconds."""

DATA_PICTURE = ROOT / "docs" / "images" / "data-browser.png"
LOCKS_PICTURE = ROOT / "docs" / "images" / "locks.png"

MAP_PICTURE = ROOT / "docs" / "images" / "shard-map.png"
MAP_NODES = 9
MAP_ZONES = 3
MAP_SHARDS = 100
MAP_SETTINGS = "[placement]\nreplicas = 3\ndead_after_ms = 20000\n"
MAP_TIMEOUT_S = 600
FREEZE_IF_MOVING = """
if (!document.querySelector('#map .target') || !document.querySelector('#map .down')) return false;
const shown = verdict(false);
verdict = () => shown;
show = () => {};
return true;
"""
"""Stops the page from changing if it shows a repair in progress, and returns whether it did."""


async def read_and_write(client: Client, rng: random.Random) -> None:
    """Send bursts of puts and gets until cancelled."""
    while True:
        keys = [f"{rng.choice(PREFIXES)}{rng.randrange(5000)}" for _ in range(rng.randrange(20, 100))]
        await asyncio.gather(*(client.put(key, rng.randbytes(128)) for key in keys[::4]), *map(client.get, keys))
        await BootClock().sleep(0.05)


async def hold_lock(client: Client, name: str, label: str) -> None:
    """Wait for a lock and hold it until cancelled."""
    async with client.lock(name, label=label):
        await asyncio.Event().wait()


def capture(page: Chrome, picture: Path = PICTURE, through: str = "html") -> None:
    """Save the page as a picture, down to the end of the element with the CSS selector `through`."""
    size = {"width": WIDTH, "height": 900, "deviceScaleFactor": 1, "mobile": False}
    page.execute_cdp_cmd("Emulation.setScrollbarsHidden", {"hidden": True})
    page.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    bottom = "window.showMap?.(mapped); return document.querySelector(arguments[0]).getBoundingClientRect().bottom"
    size["height"] = round(page.execute_script(bottom, through)) + 16
    page.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    picture.write_bytes(page.get_screenshot_as_png())
    print(f"wrote {picture}")


async def capture_under_load(page: Chrome, endpoints: list[str]) -> None:
    """Run the load, and take the screenshot before the load stops."""
    async with Client(endpoints, timeout=30) as client, asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(read_and_write(client, random.Random(0))),
            group.create_task(hold_lock(client, "orders/17", "checkout-1")),
            group.create_task(hold_lock(client, "orders/17", "checkout-2")),
            group.create_task(hold_lock(client, "scheduler", "worker-3")),
        ]
        await BootClock().sleep(LOAD_SECONDS)
        await asyncio.to_thread(capture, page)
        for task in tasks:
            task.cancel()


async def take_map(directory: Path) -> None:
    """Balance many shards over nodes in several zones, kill one node, and take the screenshot during the repair."""

    def in_zone(node: Node) -> tuple[str, ...]:
        return "env", f"OSTRAKA_ZONE=zone-{'abc'[(int(node.name[1:]) - 1) * MAP_ZONES // MAP_NODES]}"

    async def is_settled() -> bool:
        report = await client.nodes()
        return report.version > 0 and report.settled

    async def shows_repair() -> bool:
        return bool(await asyncio.to_thread(page.execute_script, FREEZE_IF_MOVING))

    with configured(directory / "cluster", size=MAP_NODES, wrapper=in_zone, settings=MAP_SETTINGS) as cluster:
        cluster.start()
        async with cluster.client(timeout=60) as client:
            await cluster.until_ready(client)
            for number in range(1, MAP_SHARDS):
                await client.split(f"users/{number:03}")
            await until(is_settled, "the shards are balanced", MAP_TIMEOUT_S)
        with browser(directory / "profile", width=WIDTH) as page:
            page.get(f"http://{HOST}:{cluster['n1'].node.http_port}/")
            cluster["n5"].kill()
            await until(shows_repair, "the page shows the repair", MAP_TIMEOUT_S)
            capture(page, MAP_PICTURE, through="[aria-labelledby=moves-title]")


async def capture_history(page: Chrome, endpoints: list[str]) -> None:
    """Write several versions of an order, and take the screenshot of the last one."""

    async def shows_changes() -> bool:
        return "</ins>" in page.page_source

    order: dict[str, object] = {"customer": "ada", "item": "tea", "quantity": 1, "state": "new"}
    async with Client(endpoints, timeout=30) as client:
        for change in ({}, {"quantity": 2}, {"state": "paid"}, {"state": "shipped", "parcel": "JD0146"}):
            order.update(change)
            await client.put("orders/18", json.dumps(order), ttl=3600)
            await BootClock().sleep(2)  # This gives each version its own time.

    page.get(f"{page.current_url}data#key=orders/18")
    await until(shows_changes, "the page shows the order")
    capture(page, DATA_PICTURE)


async def capture_waiters(page: Chrome, endpoints: list[str]) -> None:
    """Let several clients wait for a lock, and take the screenshot of its view."""

    async def shows_waiters() -> bool:
        return "checkout-4" in page.page_source

    async with Client(endpoints, timeout=30) as client, asyncio.TaskGroup() as group:
        tasks = []
        for number in range(1, 5):
            tasks.append(group.create_task(hold_lock(client, "orders/17", f"checkout-{number}")))
            await BootClock().sleep(2)  # This gives each client its own time.

        page.get(f"{page.current_url}locks#lock=orders/17")
        await until(shows_waiters, "the page shows the waiters")
        capture(page, LOCKS_PICTURE)
        for task in tasks:
            task.cancel()


def take(directory: Path, scene: Callable[[Chrome, list[str]], Coroutine[None, None, None]]) -> None:
    """Open the status page of a cluster with three nodes and four shards, and let `scene` take the screenshot."""
    command = [tool("ostraka"), "dev", "--base-port", "0", *(f"--split-at={prefix}" for prefix in PREFIXES[1:])]
    with in_foreground(command, directory, environment()):
        cluster = json.loads((directory / "data" / "cluster.json").read_text())
        with browser(directory / "profile", width=WIDTH) as page:
            page.get(f"http://{cluster['nodes'][0]['http_address']}/")  # The page refreshes itself.
            asyncio.run(scene(page, cluster["endpoints"]))


def main() -> None:
    """Start a cluster, take the screenshot and stop the cluster."""
    parser = argparse.ArgumentParser(description="Retake a screenshot of the status page.")
    parser.add_argument("--map", action="store_true", help=f"take {MAP_PICTURE.name} instead of {PICTURE.name}")
    parser.add_argument("--data", action="store_true", help=f"take {DATA_PICTURE.name} instead of {PICTURE.name}")
    parser.add_argument("--locks", action="store_true", help=f"take {LOCKS_PICTURE.name} instead of {PICTURE.name}")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as name:
        if options.map:
            asyncio.run(take_map(Path(name)))
        elif options.locks:
            take(Path(name), capture_waiters)
        else:
            take(Path(name), capture_history if options.data else capture_under_load)


if __name__ == "__main__":
    main()
