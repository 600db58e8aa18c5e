"""Real nodes warn of the faults that wait for a restart, and keep running until an operator has dealt with them."""

import asyncio
import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.e2e.commands import OSTRAKA, output
from tests.e2e.harness import configured, tool, until
from tests.repo.sources import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.long]


def test_the_script_of_the_guide_restarts_no_node_whose_configuration_is_invalid(tmp_path: Path) -> None:
    guide = (ROOT / "docs/operate/operations.md").read_text()
    function = re.search(r"(?ms)^may_restart\(\) \{$.*?^\}$", guide)[0]

    def may_restart() -> bool:
        path = f"{Path(OSTRAKA).parent}:{Path(tool('jq')).parent}"
        variables = {"PATH": path, "OSTRAKA_ENDPOINTS": member.endpoint}
        return subprocess.run([tool("bash"), "-c", f"{function}\nmay_restart"], env=variables).returncode == 0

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
