"""A real headless browser."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from selenium.webdriver import Chrome, ChromeOptions, ChromeService

from tests.e2e.harness import tool

type Identity = tuple[Path, Path]
"""The files of a client certificate and of its key."""


@contextmanager
def browser(
    profile: Path, *, width: int = 1280, height: int = 900, identity: Identity | None = None
) -> Iterator[Chrome]:
    """Start Chromium, configured to request only the pages that a test opens.

    With `identity`, it presents that certificate to every server that requests one.
    """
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
    variables = dict(os.environ)
    if identity is not None:
        variables["HOME"] = str(_home_with(identity, profile / "home"))
        selection: dict[str, object] = {"*,*": {"setting": {"filters": [{}]}}}
        options.add_experimental_option(
            "prefs", {"profile.content_settings.exceptions.auto_select_certificate": selection}
        )
    window = Chrome(options, ChromeService(tool("chromedriver"), env=variables))
    try:
        yield window
    finally:
        window.quit()


def _home_with(identity: Identity, home: Path) -> Path:
    """Create a home directory with the database from which Chromium takes its client certificates."""
    certificate, key = identity
    database = home / ".pki" / "nssdb"
    database.mkdir(parents=True)
    bundle = home / "identity.p12"
    for command in (
        [tool("openssl"), "pkcs12", "-export", "-in", certificate, "-inkey", key, "-out", bundle, "-passout", "pass:"],
        [tool("certutil"), "-N", "-d", f"sql:{database}", "--empty-password"],
        [tool("pk12util"), "-i", bundle, "-d", f"sql:{database}", "-W", ""],
    ):
        subprocess.run(list(map(str, command)), check=True, capture_output=True)
    return home
