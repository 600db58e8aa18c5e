"""A real Prometheus with the configuration in deploy/, and its HTTP query API."""

import json
import re
import shutil
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from math import isnan
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from ostraka.testing._devcluster.ports import HOST
from tests.e2e.harness import tool, until
from tests.processes import in_background
from tests.repo.sources import ROOT

OFFERED = ROOT / "deploy" / "prometheus"


class Prometheus:
    """The query API of a running Prometheus."""

    def __init__(self, log_file: Path) -> None:
        self._log_file = log_file
        self._address = ""

    async def until_ready(self) -> None:
        """Wait until Prometheus responds. Raises AssertionError on a timeout."""

        async def responds() -> bool:
            if listening := re.search(r'msg="Listening on" address=(\S+)', self._log_file.read_text()):
                self._address = listening[1]
            return bool(self._address) and self._get("/-/ready") is not None

        await until(responds, "Prometheus is ready")

    async def until(self, expression: str, value: float) -> None:
        """Wait until an expression has this value. Raises AssertionError on a timeout."""

        async def has_value() -> bool:
            return self.value(expression) == value

        await until(has_value, f"{expression} is {value}")

    def value(self, expression: str) -> float | None:
        """Return the current value of an expression that has at most one sample, or None if it has none."""
        values = self.values(expression)
        assert len(values) <= 1, f"{expression} gives {values}"
        return values[0] if values else None

    def values(self, expression: str) -> list[float]:
        """Return the current values of all samples of an expression, except NaN."""
        samples = self._query("query?" + urlencode({"query": expression}))["result"]
        return [value for sample in samples if not isnan(value := float(sample["value"][1]))]

    def rules(self) -> list[Mapping[str, Any]]:
        """Every rule with its state and health."""
        return [rule for group in self._query("rules")["groups"] for rule in group["rules"]]

    def _query(self, query: str) -> Any:
        response = self._get(f"/api/v1/{query}")
        assert response is not None, "Prometheus does not respond"
        return json.loads(response)["data"]

    def _get(self, path: str) -> bytes | None:
        try:
            with urllib.request.urlopen(f"http://{self._address}{path}", timeout=10) as response:
                body: bytes = response.read()
        except urllib.error.HTTPError as error:
            error.close()  # It holds the response.
            return None
        except OSError:
            return None
        return body


@contextmanager
def prometheus(directory: Path, targets: Iterable[str], ca: Path | None = None) -> Iterator[Prometheus]:
    """Run Prometheus, scraping `targets` every second instead of the targets in the shipped configuration.

    `ca` is the CA file of a cluster that uses TLS.
    """
    shutil.copytree(OFFERED, directory)
    config = directory / "prometheus.yml"
    original = config.read_text()
    text = re.sub(r"(_interval): \w+", r"\1: 1s", original)
    text = re.sub(r"(targets:)(\n +- \S+)+", rf"\1 {json.dumps(list(targets))}", text)
    if ca is not None:  # Follow the instructions in the file's comments.
        shutil.copy(ca, directory / "ca.crt")
        text, lines = re.subn(r"# (scheme: |tls_config: )", r"\1", text)
        assert lines == 2, text
    config.write_text(text)
    log_file = directory / "prometheus.log"
    command = [tool("prometheus"), f"--config.file={config}", f"--storage.tsdb.path={directory / 'data'}"]
    with in_background([*command, f"--web.listen-address={HOST}:0"], log_file):
        yield Prometheus(log_file)
