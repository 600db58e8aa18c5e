"""`ostraka compact --all` also discards what the last write has deleted, which a compaction at a revision keeps."""

import pytest

from ostraka import Compacted
from ostraka.testing import Cluster
from ostraka_cli.app import run
from ostraka_cli.common.exits import Exit
from tests.cli.in_memory import InMemory


@pytest.mark.parametrize("was_compacted", [False, True])
def test_the_last_delete_is_discarded_without_a_write(shell: InMemory, was_compacted: bool) -> None:
    async def deleted_value() -> bytes:
        async with shell.client.watch("gone", after=before, prev_kv=True) as watch:
            return (await anext(watch)).prev.value

    shell("put kept 1")
    before = shell.runner.run(shell.client.put("gone", "2")).revision
    shell("del gone")
    position = shell("position").out
    if was_compacted:
        assert shell("compact", position.decode()).code == 0
    assert shell.runner.run(deleted_value()) == b"2"

    assert shell("compact --all").code == 0
    with pytest.raises(Compacted):
        shell.runner.run(deleted_value())
    assert shell("position").out == position
    assert shell("get kept").out == b"1\n"


def test_a_shard_without_history_can_be_compacted_repeatedly(shell: InMemory) -> None:
    assert [shell("compact --all").code for _ in range(2)] == [0, 0]


@pytest.mark.parametrize("line", ["compact", "compact 1 --all"])
def test_exactly_one_of_a_revision_and_all_is_required(shell: InMemory, line: str) -> None:
    outcome = shell(line)
    assert outcome.code == Exit.USAGE and b"either REVISION" in outcome.err


@pytest.mark.e2e
@pytest.mark.long
def test_every_shard_is_compacted_and_a_current_watch_continues() -> None:
    with Cluster(1, timeout=120) as cluster:
        client = cluster.client()
        client.split("m")
        client.put_many({"a": "1", "z": "2"})
        before = client.position()
        client.delete_many(["a", "z"])

        with client.watch(prefix="") as current:
            assert run(["--endpoints", cluster.endpoints, "--timeout", "120", "compact", "--all"]) == 0
            for key in (b"a", b"z"):
                with pytest.raises(Compacted), client.watch(key, after=before) as late:
                    next(late)
                client.put(key, "new")
                assert next(current).key == key
