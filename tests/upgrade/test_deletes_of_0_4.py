"""Today's code next to release 0.4, in which the limits of a delete depend on the rows that are flushed."""

import json
import subprocess
import sys
from random import Random

import pytest

from ostraka_server.levels import Level
from ostraka_server.machine.mvcc.level_11_deletes import made_deterministic
from tests.machine.commands import delete, entry, put, txn
from tests.model import constants
from tests.upgrade import releases, replay

pytestmark = pytest.mark.deep

KEYS = [b"k%02d" % number for number in range(16)]

REPLAY_WITH_SMALL_LIMITS = """
import runpy, sys
from ostraka_server.machine.mvcc import deleting, layers
deleting.STEP_KEYS, deleting.DELETE_PREV_KEYS_MAX, layers.WINDOW_CHANGES_MAX = 4, 6, int(sys.argv[2])
runpy.run_path(sys.argv[1], run_name="__main__")
"""


def random_commands(random):
    fill = [put(key, bytes(random.choice([0, 0, 0, 5000]))) for key in KEYS]
    spans = [sorted(random.sample(KEYS, 2)) if random.random() < 0.35 else [random.choice(KEYS)] for _ in range(6)]
    return fill, txn(then=[delete(*span, prev_kv=random.random() < 0.8) for span in spans])


def logs_of(prepare):
    logs = []
    for fill, deletes in (random_commands(Random(seed)) for seed in range(400)):
        data = prepare(deletes.SerializeToString())
        logs.append([entry(*fill, level=Level.RELEASE_0_4), entry(data, level=Level.RELEASE_0_4)])
    return logs


def todays_results(logs):
    with constants.replaced({"mvcc.level_11_deletes.EXEMPT_ROWS_MAX": 4, "mvcc.deleting.DELETE_PREV_KEYS_MAX": 6}):
        return [replay.replay(log) for log in logs]


@pytest.fixture(scope="module")
def results_of_0_4(tmp_path_factory):
    prefix = releases.install(releases.wheel(Level.RELEASE_0_4), tmp_path_factory.mktemp("release"))

    def run(logs, *, window_keys):
        """A small window stands for a replica that has the rows in memory, and a large one for one that has not."""
        command = [*prefix, sys.executable, "-P", "-c", REPLAY_WITH_SMALL_LIMITS, replay.__file__, str(window_keys)]
        text = json.dumps([[payload.hex() for payload in log] for log in logs])
        return json.loads(subprocess.run(command, input=text, text=True, stdout=subprocess.PIPE, check=True).stdout)

    return lambda logs, window_keys: run(logs, window_keys=window_keys)["logs"]


def test_the_entries_of_a_leader_of_0_4_have_the_results_of_its_flushed_replicas(results_of_0_4):
    logs = logs_of(bytes)
    flushed = results_of_0_4(logs, 1000)
    assert flushed != results_of_0_4(logs, 1), "the entries must include some on which 0.4 diverges"
    assert todays_results(logs) == flushed


def test_all_replicas_agree_on_the_entries_of_todays_leader(results_of_0_4):
    logs = logs_of(made_deterministic)
    assert todays_results(logs) == results_of_0_4(logs, 1) == results_of_0_4(logs, 1000)
