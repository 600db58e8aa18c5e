"""The age of a cache counts from the time at which it stopped being current, whatever has stopped it."""

import pytest

from tests.client.aio.lifecycle.stage import TIMEOUT_S, AsyncioStage, in_child
from tests.client.blocking.threads import needs_fork


def close(stage, cache) -> None:
    stage.call(cache.close)


def deny_and_disconnect(stage, cache) -> None:
    """Reject the token, and replace it during an outage, so that the cache serves its last state again."""
    stage.do(stage.cluster.reject_credentials)
    stage.pass_time(TIMEOUT_S)
    stage.do(stage.cluster.disconnect)
    stage.change_token()


@pytest.mark.parametrize("stop", [close, deny_and_disconnect])
def test_the_age_excludes_the_time_for_which_the_cache_was_current(stop):
    with AsyncioStage() as stage:
        cache = stage.call(stage.client.cache, prefix="flags/")
        stage.pass_time(30)

        stopped_at = stage.now()
        stop(stage, cache)
        stage.pass_time(20)
        assert cache.age == pytest.approx(stage.now() - stopped_at, abs=TIMEOUT_S)


@needs_fork
def test_a_fork_does_not_make_a_closed_cache_look_fresh():
    def check() -> None:
        assert cache.age == pytest.approx(20, abs=TIMEOUT_S)

    with AsyncioStage() as stage:
        cache = stage.call(stage.client.cache, prefix="flags/")
        close(stage, cache)
        stage.pass_time(20)
        in_child(stage, check)
