import asyncio
import re
import sys
import zipfile

import pytest

from tests.e2e.commands import output
from tests.e2e.load import BACKGROUND_PAUSE_S
from tests.e2e.upgrade import TODAY, rolls
from tests.upgrade import releases

pytestmark = [pytest.mark.e2e, pytest.mark.first]

LOAD = {"callers": 4, "records_max": 2000, "pause_s": BACKGROUND_PAUSE_S}


def test_the_latest_release_is_upgraded_node_by_node_under_load(tmp_path):
    figures = asyncio.run(rolls(tmp_path / "upgrade", releases.RELEASED[-1], rounds=0, **LOAD))
    assert figures["calls"]


@pytest.mark.long
@pytest.mark.parametrize("level", releases.RELEASED)
def test_nodes_of_the_old_release_become_todays_and_back_under_load(tmp_path, level):
    figures = asyncio.run(rolls(tmp_path / "upgrade", level, rounds=1, short_log=True, **LOAD))
    assert figures["calls"]


@pytest.mark.long
@pytest.mark.parametrize("level", releases.RELEASED)
def test_programs_of_the_old_release_say_the_same_with_its_sdk_and_with_todays(cluster, tmp_path, level):
    old = releases.install(releases.wheel(level), tmp_path / "old")
    zipfile.ZipFile(releases.folder(level) / "examples.zip").extractall(tmp_path)
    programs = sorted((tmp_path / "examples").glob("*.py"))
    assert programs
    for program in programs:
        assert _said(cluster, program, TODAY) == _said(cluster, program, old), program.name


def _said(cluster, program, begins):
    """How its lines begin, without numbers: these depend on what was before, and errors may be worded otherwise."""
    said = output(*begins, "env", f"OSTRAKA_ENDPOINTS={','.join(cluster.endpoints)}", sys.executable, str(program))
    return [re.sub(r"\d+", "N", line).split()[:3] for line in said.splitlines()]
