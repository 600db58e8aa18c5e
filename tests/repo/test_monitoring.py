"""The dashboard matches the script that generates it, and each alert has an entry in the runbook."""

import re

import pytest

from ostraka_server.services.status.problems import Kind
from scripts import dashboard
from tests.e2e.tools.monitored import ALERTS, DASHBOARD, RUNBOOK


def test_the_dashboard_is_up_to_date(request: pytest.FixtureRequest) -> None:
    if request.config.getoption("--rewrite"):
        dashboard.FILE.write_text(dashboard.build())
    assert dashboard.FILE.read_text() == dashboard.build(), "run this test with --rewrite"


def test_each_panel_says_what_it_shows() -> None:
    panels = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
    assert panels
    assert [panel["title"] for panel in panels if not re.fullmatch(r"[A-Z0-9].+\.", panel["description"])] == []


def test_each_alert_has_its_entry_in_the_runbook() -> None:
    assert re.findall(r"^## (\w+)$", RUNBOOK, flags=re.MULTILINE) == list(ALERTS)


def test_each_alert_links_to_its_entry() -> None:
    links = {name: alert["annotations"]["runbook"] for name, alert in ALERTS.items()}
    assert links == {name: f"docs/operate/runbook.md#{name.lower()}" for name in ALERTS}


def test_the_entries_of_critical_alerts_say_so() -> None:
    marked = re.findall(r"^## (\w+)\n\n\*Critical\.\*$", RUNBOOK, flags=re.MULTILINE)
    assert marked == [name for name, alert in ALERTS.items() if alert["labels"]["severity"] == "critical"]


def test_each_kind_of_problem_has_an_alert():
    expressions = " ".join(alert["expr"] for alert in ALERTS.values())
    assert sorted(re.findall(r'ostraka_problem\{kind="(\w+)"', expressions)) == sorted(Kind)
