"""Collects every Prometheus query in the dashboard, the rules and the runbook."""

import json
import re
from collections.abc import Iterator
from typing import Any

import yaml

from tests.e2e.tools.prometheus import OFFERED
from tests.repo.sources import ROOT

RUNBOOK = (ROOT / "docs" / "operate" / "runbook.md").read_text()
DASHBOARD: dict[str, Any] = json.loads((ROOT / "deploy" / "grafana" / "ostraka.json").read_text())
RULES: list[dict[str, Any]] = [
    rule for group in yaml.safe_load((OFFERED / "ostraka.rules.yml").read_text())["groups"] for rule in group["rules"]
]
ALERTS = {rule["alert"]: rule for rule in RULES if "alert" in rule}
GRAFANA_VARIABLES = {"$job": "ostraka", "$group": ".*", "$__rate_interval": "1m"}
"""The values that Grafana substitutes into the dashboard's queries."""


def queries() -> Iterator[tuple[str, str]]:
    """Yield the purpose and the text of each query."""
    for panel in DASHBOARD["panels"]:
        for target in panel.get("targets") or ():
            yield f"panel {panel['title']!r}", _with_values(target["expr"])
    for variable in DASHBOARD["templating"]["list"]:
        if variable["type"] == "query":
            series, label = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]["query"]).groups()
            yield f"variable {variable['name']}", _with_values(f"count by ({label}) ({series})")
    for rule in RULES:
        if "record" in rule:
            yield f"rule {rule['record']}", rule["expr"]
        else:
            yield f"alert {rule['alert']}", _as_bool_query(rule["expr"])
    for query in re.findall(r"^```promql\n(.*?)^```$", RUNBOOK, flags=re.DOTALL | re.MULTILINE):
        yield "the runbook", query


def _with_values(query: str) -> str:
    for variable, value in GRAFANA_VARIABLES.items():
        query = query.replace(variable, value)
    return query


def _as_bool_query(condition: str) -> str:
    """Convert an alert's condition into a query that returns 0 while the condition is false.

    Offsets are removed, so that the query also has data in a new cluster.
    """
    return re.sub(r" ([<>]=?|==) ", r" \1 bool ", re.sub(r" offset \w+", "", condition))
