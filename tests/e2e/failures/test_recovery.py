"""The commands of docs/operate/recovery.md recover a real cluster that has lost two of its three nodes."""

import asyncio
import json
import re
import shutil
from pathlib import Path

import pytest

from ostraka_cli.common.exits import Exit
from tests.e2e.commands import OSTRAKA, run
from tests.e2e.harness import configured, until
from tests.e2e.scenarios.membership import SETTINGS, Operator, exits_as_removed

pytestmark = [pytest.mark.e2e, pytest.mark.long]

GUIDE = (
    (Path(__file__).parents[3] / "docs" / "operate" / "recovery.md")
    .read_text()
    .partition("\n## Recover from a lost quorum\n")[2]
)
EXAMPLE_ID = "3f9a1c07be"


def assert_shown_in_guide(output):
    """Check that the guide shows every line of an output, apart from its numbers, IDs and alignment."""

    def masked(text):
        return re.sub(r" +", " ", re.sub(r"\b[0-9a-f]{10}\b|\d+", "0", text))

    for line in output.splitlines():
        assert masked(line).strip() in masked(GUIDE)


def test_the_guide_recovers_a_cluster_from_its_last_node(tmp_path):
    show_plan, confirm, *additions, placement = (line.split() for line in re.findall(r"\$ ostraka (.*)", GUIDE))

    async def has_directory(client):
        return (await client.nodes()).version > 0

    async def recover(client):
        planned = await operator.run(*show_plan)
        assert_shown_in_guide(planned)
        plan = json.loads(await operator.run(*show_plan, "--json"))
        assert (plan["state"], plan["lost"], plan["plan_id"] in planned) == ("planned", ["n2", "n3"], True)
        stale = await asyncio.to_thread(run, OSTRAKA, f"--endpoints={cluster['n1'].endpoint}", *confirm)
        assert (stale.returncode, "not the ID of the current plan" in stale.stderr) == (Exit.REFUSED, True)
        assert_shown_in_guide(await operator.run(*(each.replace(EXAMPLE_ID, plan["plan_id"]) for each in confirm)))
        assert (await client.get("last")).value == b"kept"

    async def scenario():
        async with cluster.client(timeout=30) as client:
            await cluster.until_ready(client)
            await until(lambda: has_directory(client), "the node directory is stored")
            (first := cluster.retire("n2")).kill()  # From now on, n1 accepts every write.
            async with client.lock("lock") as lock:
                token = lock.token
            await client.put("last", "kept")
            cluster.retire("n3").kill()
            await recover(client)
            async with client.lock("lock") as lock:
                assert token < lock.token < 1 << 53
        first.start()
        await exits_as_removed(first)
        for _, *command, name in additions:
            shutil.rmtree(cluster.directory / name / "data")
            await operator.admit(cluster.join(name, through=cluster["n1"]), *command, name)
        await operator.run(*placement)
        assert await operator.voters() == {"n1", "n2", "n3"}
        cluster.retire("n1").kill()
        assert await operator.run("get", "last", "--timeout=30") == "kept\n"

    with configured(tmp_path / "cluster", settings=SETTINGS) as cluster:
        operator = Operator(cluster)
        cluster.start()
        asyncio.run(scenario())
