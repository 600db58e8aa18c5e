"""A real Prometheus scrapes a real cluster, and accepts the files in deploy/prometheus."""

import asyncio
import re
from math import ceil
from pathlib import Path

import pytest

from ostraka._core.calls.batcher import CALLS_MAX
from ostraka.testing._devcluster.ports import HOST
from tests.e2e.commands import run
from tests.e2e.harness import GROUP, configured, tool, until
from tests.e2e.tools.prometheus import OFFERED, prometheus
from tests.server.node.exposed_metrics import exposed

pytestmark = [pytest.mark.e2e, pytest.mark.long]

PUTS = 500
REGISTRATIONS = 1
"""The client registers its session once, before its first write."""
COMMANDS = ceil(PUTS / CALLS_MAX) + REGISTRATIONS
"""The number of commands. Concurrent puts are batched into one."""
NODES = 3
# A forwarded call is counted by two nodes.
DONE = 'sum(ostraka_operations_total{operation=~"put|register", code="OK"})'
SERVED = f"{DONE} - sum(ostraka_calls_forwarded_total)"
RULE_TESTS = ("ostraka.rules.test.yml", "ostraka.rules.daily.test.yml")
CHECKS = {
    "prometheus.yml": "check config",
    "ostraka.rules.yml": "check rules",
    **dict.fromkeys(RULE_TESTS, "test rules"),
}


def test_prometheus_scrapes_a_cluster_and_counts_its_puts(tmp_path: Path) -> None:
    async def put_and_query() -> None:
        async with cluster.client() as client:
            await cluster.until_ready(client)
            await server.until_ready()
            await server.until("count(up == 1)", NODES)
            await asyncio.gather(*(client.put(f"key {number}", "value") for number in range(PUTS)))
            await server.until(SERVED, PUTS + REGISTRATIONS)
            await server.until(f'sum(ostraka_group_commands_applied_total{{group="{GROUP}"}})', NODES * COMMANDS)
            assert server.value('sum(rate(ostraka_operations_total{operation="put", code="OK"}[1m])) > bool 0') == 1
            await until(silent, "no alert is pending or fires")
            assert {rule["health"] for rule in server.rules()} == {"ok"}

    async def silent() -> bool:
        return {rule["state"] for rule in server.rules() if rule["type"] == "alerting"} == {"inactive"}

    with configured(tmp_path / "cluster", size=NODES) as cluster:
        cluster.start()
        targets = [f"{HOST}:{member.node.http_port}" for member in cluster]
        with prometheus(tmp_path / "prometheus", targets) as server:
            asyncio.run(put_and_query())


@pytest.mark.parametrize(("file", "check"), CHECKS.items())
def test_promtool_accepts_the_shipped_files(file: str, check: str) -> None:
    result = run(tool("promtool"), *check.split(), str(OFFERED / file))
    assert result.returncode == 0, result.stdout + result.stderr


def test_every_alert_has_a_rule_test() -> None:
    alerts = re.findall(r"alert: (\w+)", (OFFERED / "ostraka.rules.yml").read_text())
    tests = "".join((OFFERED / name).read_text() for name in RULE_TESTS)
    assert set(re.findall(r'alertname(?:="|: )(\w+)', tests)) == set(alerts)


def test_the_rules_use_only_existing_metrics() -> None:
    named = set(re.findall(r"(?<![:\w])(?:ostraka|grpc)_[a-z_]+(?![:\w])", (OFFERED / "ostraka.rules.yml").read_text()))
    shown = set(re.findall(r"^(?:# TYPE )?(\w+)", exposed(), flags=re.MULTILINE))
    assert named
    assert named - shown == set()
