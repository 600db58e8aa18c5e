"""Generates some files of the Helm chart, and the plain manifests in deploy/kubernetes from the chart.

Run it as `python -m scripts.manifests`.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import yaml

from ostraka_server.base.config import Config
from ostraka_server.base.config.settings import _CLIENT_VARIABLES, ENV_PREFIX
from scripts.documents import ROOT

CHART: Final = ROOT / "deploy" / "chart"
DIRECTORY: Final = ROOT / "deploy" / "kubernetes"
VALUES: Final = ("image.repository=ostraka", "tls.source=cert-manager", "setup.enabled=false", "clusterDomain=")
HEADER: Final = "# Generated from ../chart by scripts/manifests.py. In your own copy, you can edit this file.\n"
COMPONENT_HEADER: Final = """\
# Generated from ../../chart by scripts/manifests.py. In your own copy, you can edit this file.
# Opens the ports of etcd's API. To use it, uncomment `components` in ../kustomization.yaml.
# Port 2379 serves gRPC and JSON. Only clients that use port 2381 need etcd-http.
# These are JSON patches, because a strategic merge patch would put the new variables before those to which they refer.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
"""


def chart_files() -> dict[Path, str]:
    """Return the text of the chart's generated files. Symbolic links would not survive Flux, or a copy of the chart."""
    header = "# Generated from {} by scripts/manifests.py.\n"
    files = {}
    for source in ("deploy/kubernetes/update.py", "deploy/prometheus/ostraka.rules.yml"):
        text = re.sub(r"\A#!.*\n", "", (ROOT / source).read_text())
        files[CHART / "files" / Path(source).name] = header.format(source) + text

    variables = {setting.variable for setting in Config.describe()} | _CLIENT_VARIABLES
    names = sorted(variable.removeprefix(ENV_PREFIX).lower() for variable in variables)
    files[CHART / "files" / "settings.yaml"] = header.format("the variables that a node accepts") + yaml.dump(names)
    return files


def generate(helm: str) -> dict[Path, str]:
    """Return the text of every plain manifest."""
    plain = _render(helm)
    files = {DIRECTORY / name: HEADER + text for name, text in plain.items()}
    files[DIRECTORY / "etcd" / "kustomization.yaml"] = _component(plain, _render(helm, "etcd.enabled=true"))
    return files


def _render(helm: str, *values: str) -> dict[str, str]:
    """Return the output of each template, without the namespace and the image's tag, which Kustomize sets."""
    command = [helm, "template", "ostraka", str(CHART), "--namespace=ostraka", f"--set={','.join(VALUES + values)}"]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    output = re.sub(r'(,|\n ) namespace: "ostraka"', "", output)
    output = re.sub(r'image: "ostraka:.*"', "image: ostraka", output)

    documents: dict[str, list[str]] = {}
    for source in output.split("---\n# Source: ostraka/templates/")[1:]:
        name, _, text = source.partition("\n")
        documents.setdefault(name, []).append(text.strip() + "\n")

    # Helm sorts the objects in the order of their installation, which puts the policies first.
    return {name: "---\n".join(sorted(texts, key=_position)) for name, texts in documents.items()}


def _position(text: str) -> int:
    order = ("CronJob", "Deployment", "StatefulSet", "Service", "Issuer", "Certificate")
    kind = yaml.safe_load(text)["kind"]
    return order.index(kind) if kind in order else len(order)


def _component(plain: dict[str, str], extended: dict[str, str]) -> str:
    """Return a Kustomize component that turns the objects of `plain` into those of `extended`."""
    text = COMPONENT_HEADER
    for name in sorted(plain):
        for before, after in zip(yaml.safe_load_all(plain[name]), yaml.safe_load_all(extended[name]), strict=True):
            if before != after:
                text += f"  - target: {{kind: {after['kind']}, name: {after['metadata']['name']}}}\n    patch: |-\n"
            for operation in _additions(before, after, ""):
                text += "      - " + yaml.safe_dump(operation, default_flow_style=True, sort_keys=False, width=200)
    return text


def _additions(before: Any, after: Any, path: str) -> Iterator[dict[str, Any]]:
    """Yield the JSON patch from `before` to `after`. Raises ValueError unless it only appends to lists."""
    if isinstance(before, dict) and before.keys() == after.keys():
        for key in before:
            yield from _additions(before[key], after[key], f"{path}/{key}")
    elif isinstance(before, list) and len(before) <= len(after):
        for index, item in enumerate(before):
            yield from _additions(item, after[index], f"{path}/{index}")
        for item in after[len(before) :]:
            yield {"op": "add", "path": f"{path}/-", "value": item}
    elif before != after:
        raise ValueError(f"etcd.enabled changes {path}, but the component can only append to lists")


def main() -> None:
    """Write the files."""
    for path, text in chart_files().items():
        path.write_text(text)

    helm = shutil.which("helm", path=Path(sys.executable).parent) or shutil.which("helm")
    if helm is None:
        sys.exit("Helm is not installed: run `make tools`.")
    for path, text in generate(helm).items():
        path.write_text(text)


if __name__ == "__main__":
    main()
