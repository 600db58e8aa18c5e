"""Retakes docs/status-page.png, the screenshot of the status page in the README.

    .venv/bin/python -m scripts.screenshot

The script starts a temporary cluster with four shards on free ports, runs a light load on it for a minute, and captures
the page in headless Chromium. `make tools` installs Chromium.
"""

from __future__ import annotations

import asyncio
import json
import random
import tempfile
from pathlib import Path

from selenium.webdriver import Chrome

from ostraka.aio import Client
from ostraka.clock import BootClock
from scripts.documents import ROOT
from tests.e2e.browser import browser
from tests.e2e.foreground import in_foreground
from tests.e2e.harness import tool
from tests.e2e.member import environment

PICTURE = ROOT / "docs" / "status-page.png"
WIDTH = 1100
PREFIXES = ("accounts/", "orders/", "sessions/", "users/")
"""The load uses one shard for each prefix."""
LOAD_SECONDS = 60
"""Long enough to draw the charts of the page, which gain a point every 5 seconds."""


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


def capture(page: Chrome) -> None:
    """Save the whole page as the picture."""
    height = page.execute_script("return Math.ceil(document.documentElement.getBoundingClientRect().height)")
    size = {"width": WIDTH, "height": height, "deviceScaleFactor": 1, "mobile": False}
    page.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    PICTURE.write_bytes(page.get_screenshot_as_png())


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


def main() -> None:
    """Start the cluster, take the screenshot and stop the cluster."""
    command = [tool("ostraka"), "dev", "--base-port", "0", *(f"--split-at={prefix}" for prefix in PREFIXES[1:])]
    with tempfile.TemporaryDirectory() as name, in_foreground(command, Path(name), environment()):
        cluster = json.loads(Path(name, "data", "cluster.json").read_text())
        with browser(Path(name, "profile"), width=WIDTH) as page:
            page.get(f"http://{cluster['nodes'][0]['http_address']}/")  # The page refreshes itself.
            asyncio.run(capture_under_load(page, cluster["endpoints"]))
    print(f"wrote {PICTURE}")


if __name__ == "__main__":
    main()
