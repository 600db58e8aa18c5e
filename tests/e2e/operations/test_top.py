"""The status page shows the load by client and key in a real browser, and treats keys as text."""

import asyncio
from pathlib import Path

import pytest
from selenium.webdriver.common.by import By

from tests.e2e.harness import running, until
from tests.e2e.operations.pages import HARMFUL, address
from tests.e2e.tools.browser import browser

pytestmark = [pytest.mark.e2e, pytest.mark.long]


def test_the_page_shows_the_hottest_key_as_text(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path / "cluster", size=1) as cluster, cluster.client() as client:
            with browser(tmp_path / "browser") as page:
                page.get(address(cluster))

                async def is_shown() -> bool:
                    await client.put(HARMFUL, "value")
                    shown = page.find_element(By.ID, "top-keys").text
                    return shown.startswith(r"<img src=x onerror=document.title='broken'>\n\x1b[31m")

                await until(is_shown, "the page shows the key")
                assert not page.find_elements(By.CSS_SELECTOR, "td img")
                assert page.get_log("browser") == []

    asyncio.run(scenario())
