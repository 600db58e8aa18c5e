"""What an asyncio client and its caches have learned on one event loop also holds on another one."""

import asyncio

import pytest

from ostraka import errors
from tests.client.aio.lifecycle.stage import RECOVERY_S, AsyncioStage


@pytest.fixture
def stage():
    with AsyncioStage(follow_new_cluster=False) as stage:
        stage.do(stage.cluster.put, "limits/size", "50")
        yield stage


def on_another_loop(stage, function):
    """Await the result of a function on a new event loop, while the stage's own loop stays open."""

    async def call():
        return await function()

    return asyncio.run(call(), loop_factory=stage._new_loop)


def replace_cluster(stage, *, restored_from: int) -> None:
    stage.cluster.restored_from = restored_from
    stage.do(stage.cluster.replace)
    stage.do(stage.cluster.put, "limits/size", "60")
    stage.do(stage.cluster.heal)


def test_an_unrelated_cluster_at_the_same_address_gets_no_write(stage):
    stage.call(stage.client.get, "limits/size")
    replace_cluster(stage, restored_from=0)
    with pytest.raises(errors.ConnectionLost, match="belongs to another cluster"):
        on_another_loop(stage, lambda: stage.client.put("limits/size", "70"))
    assert stage.do(stage.cluster.get, "limits/size") == "60"


def test_a_second_restore_of_the_same_backup_is_followed(stage):
    def read():
        return stage.client.get("limits/size", timeout=RECOVERY_S)

    original = stage.cluster.id
    stage.call(read)
    replace_cluster(stage, restored_from=original)
    stage.call(read)

    replace_cluster(stage, restored_from=original)
    assert on_another_loop(stage, read).text == "60"


@pytest.mark.parametrize("key", ["size", "new"])
def test_a_typed_cache_keeps_the_last_valid_state_of_a_key(stage, key):
    async def read():
        await cache
        return cache.snapshot(), cache.invalid_keys()

    cache = stage.call(stage.client.typed(int, prefix="limits/", codec=(str, int)).cache)
    stage.do(stage.cluster.put, f"limits/{key}", "6O")
    assert on_another_loop(stage, read) == ({"size": 50}, [key])
