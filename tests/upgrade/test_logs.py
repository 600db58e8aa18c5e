"""Today's state machine replays the stored logs with the results that each release's own state machine had."""

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.levels import Level
from ostraka_server.wire.entry_pb2 import Entry
from tests.model import constants
from tests.upgrade import logs, releases
from tests.upgrade.generated import names_in
from tests.upgrade.replay import replay

pytestmark = pytest.mark.deep


def assert_same_results(archive, count):
    """Replay the logs of an archive, which has `count` of them."""
    stored = list(logs.load(archive))
    assert len(stored) == count
    for name, log, theirs in stored:
        ours = logs.summary(replay(log))
        for slot, (our, their) in enumerate(zip(ours.pop("results"), theirs.pop("results"), strict=True), 1):
            assert our == their, f"slot {slot} of the log {name!r}"
        assert ours == theirs, name


@pytest.mark.parametrize("level", releases.RELEASED)
def test_the_logs_of_a_release_have_its_results(level):
    assert_same_results(releases.folder(level) / logs.ARCHIVE, count=3 if level == Level.FIRST else 5)


def test_the_deletes_of_release_0_4_have_the_results_of_its_flushed_replicas():
    """The limits are those with which the release ran. On 22 logs, it had other results for rows that were in memory.

    Half of the logs are as the leaders of 0.5 to 0.9 rewrote them at that level, to prevent such differences.
    """
    with constants.replaced({"mvcc.level_11_deletes.EXEMPT_ROWS_MAX": 4, "mvcc.deleting.DELETE_PREV_KEYS_MAX": 6}):
        assert_same_results(releases.folder(Level.RELEASE_0_4) / "deletes.json.xz", count=800)


def test_the_stored_logs_include_a_range_compare_at_the_first_level():
    """Release 0.2 acknowledged such writes before an upgrade was finished. Replaying must not lose them."""
    stored = {name: log for name, log, _ in logs.load(releases.folder(Level.SHARDS) / logs.ARCHIVE)}
    commands = [data for payload in stored["generated at level 4"] for data in Entry.FromString(payload).commands]
    assert any("ostraka.v1.Compare.unchanged_since" in names_in(Command.FromString(data)) for data in commands)
