"""`make docs` builds a site without broken links, which works from a file: URL and documents the whole SDK."""

import inspect
import re
import subprocess
from pathlib import Path

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.support.wait import WebDriverWait

import ostraka
from tests.e2e.member import environment
from tests.e2e.tools.browser import browser
from tests.repo.sources import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.long]

SITE = ROOT / "build" / "site"
SECONDS_MAX = 120


@pytest.fixture(scope="module", autouse=True)
def built() -> None:
    """Build the site. The build is strict, so a broken link, anchor or reference fails it."""
    result = subprocess.run(["make", "docs"], cwd=ROOT, env=environment(), capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_no_page_loads_anything_from_the_network() -> None:
    remote = re.compile(r'<(?:script|link|img)\b[^>]*\b(?:src|href)="(?:https?:)?//[^"]*')
    assert [found for page in SITE.rglob("*.html") for found in remote.findall(page.read_text())] == []


@pytest.mark.parametrize("module", [ostraka, ostraka.aio], ids=lambda module: module.__name__)
def test_the_reference_has_every_exported_class_and_every_method_of_the_client(module) -> None:
    documented = {name for page in SITE.glob("api-*.html") for name in re.findall(r' id="([\w.]+)"', page.read_text())}
    classes = [name for name in module.__all__ if inspect.isclass(getattr(module, name))]
    methods = [f"Client.{name}" for name in dir(module.Client) if not name.startswith("_")]
    missing = [name for name in classes + methods if f"{module.__name__}.{name}" not in documented]
    assert [name for name in missing if f"ostraka.errors.{name}" not in documented] == []


def test_the_search_works_without_a_server(tmp_path: Path) -> None:
    with browser(tmp_path) as window:
        window.get((SITE / "index.html").as_uri())
        window.find_element(By.NAME, "query").send_keys("FoundationDB")
        result = '.md-search-result__link[href*="choosing.html"]'
        WebDriverWait(window, SECONDS_MAX).until(lambda _: window.find_elements(By.CSS_SELECTOR, result))
