"""Real nodes warn of the faults that wait for a restart, and keep running until an operator has dealt with them."""

import asyncio
import json
from pathlib import Path

import pytest

from tests.e2e.commands import OSTRAKA, output, run
from tests.e2e.harness import configured, until

pytestmark = [pytest.mark.e2e, pytest.mark.long]


def test_health_allows_no_restart_of_a_node_whose_configuration_is_invalid(tmp_path: Path) -> None:
    def may_restart() -> bool:
        return run(OSTRAKA, "--endpoints", member.endpoint, "health", "--before-restart").returncode == 0

    async def is_in_event_log() -> bool:
        return "n1 would not start or reconnect" in output(OSTRAKA, "--endpoints", member.endpoint, "events")

    with configured(tmp_path / "cluster", size=1) as cluster:
        cluster.form()
        member = cluster["n1"]
        assert may_restart()

        member.node.config_file.write_text("not TOML")
        asyncio.run(until(is_in_event_log, "the event log has the problem"))
        assert not may_restart()
        assert member.metric("ostraka_problem", 'kind="would_not_restart"') == 1
        verdict = json.loads(output(OSTRAKA, "--endpoints", member.endpoint, "health", "--json"))
        assert verdict["health"] == "healthy" and "its configuration is invalid" in str(verdict["warnings"])
