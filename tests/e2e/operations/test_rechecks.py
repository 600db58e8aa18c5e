"""Real nodes warn of the faults that wait for a restart, and keep running until an operator has dealt with them."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from ostraka._health.verdict import Health, verdict_of
from ostraka.cli.survey import survey
from tests.e2e.commands import OSTRAKA, output
from tests.e2e.harness import configured, tool, until
from tests.repo.sources import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.long]

SMALL_FILES = """
[log]
segment_bytes = 4194304
retain_entries = 10
[paxos]
window_bytes = 2097152
[limits]
request_bytes_max = 2097152
[store]
flush_interval_ms = 100
"""
"""With these settings, the nodes soon flush their stores, and create and remove log segments."""


def test_a_backup_saves_everything_after_all_data_directories_were_deleted(tmp_path: Path) -> None:
    async def scenario() -> None:
        async def is_reported() -> bool:
            verdict = verdict_of(await survey(client, lambda: 5.0))
            return verdict.health is Health.DEGRADED and str(verdict.problems).count("Take a backup now") == 3

        async with cluster.client(timeout=30) as client:
            await cluster.until_ready(client)
            for number in range(300):
                await client.put(f"key/{number}", bytes(50_000))
                if number == 100:
                    for member in cluster:
                        shutil.rmtree(member.node.directory / "data")
            await until(is_reported, "health reports the deleted files of all nodes")

    backup = tmp_path / "rescue.db"
    with configured(tmp_path / "cluster", settings=SMALL_FILES) as cluster:
        cluster.start()
        asyncio.run(scenario())
        output(OSTRAKA, "--endpoints", cluster["n1"].endpoint, "backup", "create", str(backup), "--verify")
        assert not any(member.has_exited for member in cluster)
    with closing(sqlite3.connect(backup)) as saved:
        assert saved.execute("SELECT count(*) FROM kv").fetchone() == (300,)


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
        cluster.start()
        member = cluster["n1"]
        assert may_restart()

        member.node.config_file.write_text("not TOML")
        asyncio.run(until(is_in_event_log, "the event log has the problem"))
        assert not may_restart()
        assert member.metric("ostraka_problem", 'kind="would_not_restart"') == 1
        verdict = json.loads(output(OSTRAKA, "--endpoints", member.endpoint, "health", "--json"))
        assert verdict["health"] == "healthy" and "its configuration is invalid" in str(verdict["warnings"])
