"""The status page in a real browser: it shows the cluster, sees a node die, and takes what users named for text."""

from __future__ import annotations

import asyncio
import signal
import urllib.request
from pathlib import Path

import pytest
from selenium.webdriver import Chrome
from selenium.webdriver.common.by import By

from ostraka.cli.dev_plan import HOST
from tests.e2e.browser import browser
from tests.e2e.harness import Cluster, running, until

pytestmark = pytest.mark.e2e

BYTES_MAX = 100_000
HARMFUL = "<img src=x onerror=document.title='broken'>\n\x1b[31m"
PHONE = (390, 800)


def address(cluster: Cluster, node: str = "n1") -> str:
    return f"http://{HOST}:{cluster[node].node.http_port}/"


async def until_shown(page: Chrome, text: str) -> None:
    """Return once the page has this text."""

    async def is_there() -> bool:
        return text in page.find_element(By.TAG_NAME, "body").text

    await until(is_there, f"the page says {text!r}")


def test_the_page_shows_the_cluster_and_sees_a_node_die(tmp_path: Path) -> None:
    async def look() -> None:
        async with running(tmp_path / "cluster") as cluster, cluster.client() as client:
            await client.put(HARMFUL, "value")
            async with client.lock(HARMFUL, timeout=60, label=HARMFUL):
                with browser(tmp_path / "wide") as page:
                    page.get(address(cluster))
                    await until_shown(page, "Healthy: 3 of 3 nodes are serving")
                    await until_shown(page, "1 held, 0 waiting.")
                    names = [cell.text for cell in page.find_elements(By.CSS_SELECTOR, "#locks bdi")]
                    assert names[0] == r"<img src=x onerror=document.title='broken'>\n\x1b[31m"
                    assert not page.find_elements(By.CSS_SELECTOR, "td img")
                    assert "broken" not in page.title
                    assert page.get_log("browser") == []
                    cluster["n2"].signal(signal.SIGSTOP)
                    await until_shown(page, "n2 is not responding.")
                    cluster["n2"].signal(signal.SIGCONT)
                    await until_shown(page, "Healthy: 3 of 3 nodes are serving")
                    cluster["n3"].kill()
                    await until_shown(page, "n3 is unreachable.")
                    await until_shown(page, "shards")
                    cluster["n3"].start()
                    await until_shown(page, "Healthy: 3 of 3 nodes are serving")
                    cluster["n1"].kill()
                    await until_shown(page, "This node has not responded for")

    asyncio.run(look())


def test_the_page_fits_a_phone_and_tells_a_screen_reader_what_is_what(tmp_path: Path) -> None:
    async def look() -> None:
        async with running(tmp_path / "cluster", size=1) as cluster:
            with browser(tmp_path / "narrow", width=PHONE[0], height=PHONE[1]) as page:
                page.execute_cdp_cmd(
                    "Emulation.setDeviceMetricsOverride",
                    {"width": PHONE[0], "height": PHONE[1], "deviceScaleFactor": 2, "mobile": True},
                )
                page.get(address(cluster))
                await until_shown(page, "Healthy")
                assert page.execute_script("return document.documentElement.scrollWidth") <= PHONE[0]
                assert page.find_element(By.ID, "summary").get_attribute("role") == "status"
                regions = page.find_elements(By.CSS_SELECTOR, "[role=region]")
                assert [each.accessible_name for each in regions if each.is_displayed()] == ["Shards"]
                for column in page.find_elements(By.TAG_NAME, "th"):
                    assert column.get_attribute("scope") == "col"

    asyncio.run(look())


def test_the_page_is_light_and_asks_nobody_else(tmp_path: Path) -> None:
    async def fetch() -> None:
        async with running(tmp_path / "cluster", size=1) as cluster:
            parts = {}
            for path in ("", "status.css", "status.js", "status.json"):
                with urllib.request.urlopen(address(cluster) + path, timeout=10) as answer:
                    parts[path] = answer.read()
                    assert "default-src 'self'" in answer.headers["Content-Security-Policy"]
            assert sum(map(len, parts.values())) < BYTES_MAX
            assert not any(
                b"//" in part.replace(b"http://www.w3.org/2000/svg", b"") for part in (parts[""], parts["status.css"])
            )

    asyncio.run(fetch())
