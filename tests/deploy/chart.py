"""Renders the Helm chart without a cluster, as a GitOps tool does."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import yaml

from scripts.manifests import CHART
from tests.deploy.worker import Manifest
from tests.e2e.harness import tool

PREVIOUS_CHART = Path(__file__).with_name("previous") / "chart.tgz"
"""The output of `helm package` for the chart of the previous release."""
README = (CHART.parent / "README.md").read_text()


class Rejected(Exception):
    """Helm has rejected the values. The message is its output."""


def render(release: str = "ostraka", namespace: str = "ostraka", chart: Path = CHART, **values: Any) -> list[Manifest]:
    """Return the objects of a release. Raises Rejected."""
    command = [tool("helm"), "template", release, str(chart), f"--namespace={namespace}", "--values=-"]
    text = json.dumps({"image": {"repository": "ostraka"}, **values})
    result = subprocess.run(command, input=text, capture_output=True, text=True)
    if result.returncode != 0:
        raise Rejected(result.stderr)
    return [each for each in yaml.safe_load_all(result.stdout) if each]


def documented(heading: str, language: str) -> list[str]:
    """Return the code blocks of one language in a section of deploy/README.md."""
    section = README.partition(f"# {heading}\n")[2].partition("\n#")[0]
    return re.findall(rf"^ *```{language}\n(.*?)^ *```$", section, re.DOTALL | re.MULTILINE)


def documented_values(heading: str) -> dict[str, Any]:
    (block,) = documented(heading, "yaml")
    return yaml.safe_load(block)
