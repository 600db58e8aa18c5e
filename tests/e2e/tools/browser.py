"""A real headless browser."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from selenium.webdriver import Chrome, ChromeOptions, ChromeService

from tests.e2e.harness import tool


@contextmanager
def browser(profile: Path, *, width: int = 1280, height: int = 900) -> Iterator[Chrome]:
    """Start Chromium, configured to request only the pages that a test opens."""
    options = ChromeOptions()
    options.binary_location = tool("chromium")
    for argument in (
        "headless",
        "disable-gpu",
        "disable-quic",
        "no-first-run",
        "disable-background-networking",
        "disable-component-update",
        "disable-sync",
        "ignore-certificate-errors",
        f"user-data-dir={profile}",
        f"window-size={width},{height}",
        *(["no-sandbox"] if os.geteuid() == 0 else []),  # As root, Chromium starts only without its sandbox.
    ):
        options.add_argument(f"--{argument}")
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    window = Chrome(options, ChromeService(tool("chromedriver")))
    try:
        yield window
    finally:
        window.quit()
