"""A typed cache keeps the last valid value of each key, through everything that its cache goes through."""

from __future__ import annotations

import queue
import threading
import weakref

import pytest

from ostraka import errors
from tests.client.lifecycle.stage import TIMEOUT_S, AsyncioStage, FaultyCluster, ThreadsStage, in_child
from tests.client.sync.threads import needs_fork
from tests.client.watches.watching import HANG_S
from tests.garbage import collect_garbage


def cache_of(stage, decode=int, **values: str):
    put(stage, **values)
    return stage.call(stage.client.typed(int, prefix="limits/", codec=(str, decode)).cache)


def put(stage, **values: str) -> None:
    for name, value in values.items():
        stage.do(stage.cluster.put, f"limits/{name}", value)


def test_a_typed_cache_is_a_mapping_of_validated_objects(stage):
    put(stage, b="[2]", a="[1]")
    stage.do(stage.cluster.put, "other", "invalid")
    view = stage.client.typed(list[int], prefix="limits/")
    cache = stage.call(view.cache)

    assert list(cache.items()) == [("a", [1]), ("b", [2])] == list(zip(cache, cache.values(), strict=True))
    assert (cache["a"], cache.get(b"b"), cache.get("c", 3), len(cache), "c" in cache) == ([1], [2], 3, 2, False)
    assert cache["a"] is cache["a"]
    assert stage.call(view.cache, "a") == stage.call(view.cache, prefix="a") == {"a": [1]}
    with pytest.raises(KeyError):
        cache["c"]

    stage.leave_block(cache)
    assert (cache.closed, cache.current, cache["a"], cache.position.revisions) == (True, False, [1], [4])


def test_a_typo_leaves_the_last_valid_value_even_if_nothing_has_read_that(stage):
    decoded = []
    cache = cache_of(stage, lambda data: decoded.append(data) or int(data), timeout="30")
    for value in ("60", "6O", "6o"):
        put(stage, timeout=value)
    stage.call(cache.sync)
    assert (cache["timeout"], cache.snapshot(), cache.invalid_keys()) == (60, {"timeout": 60}, ["timeout"])

    put(stage, timeout="90")
    stage.call(cache.sync)
    assert (cache["timeout"], cache.invalid_keys(), decoded) == (90, [], [b"30", b"60", b"6O", b"6o", b"90"])


def test_an_invalid_value_is_logged_without_a_read(stage, monkeypatch):
    logged = queue.SimpleQueue()
    monkeypatch.setattr("ostraka._typed.decoding._logger.error", lambda text, problem: logged.put(text % problem))
    cache = cache_of(stage, timeout="60")
    put(stage, timeout="6O", retries="three")
    stage.call(cache.sync)

    assert "keeps the last valid value of a key: the value of key b'limits/timeout'" in logged.get(timeout=HANG_S)
    assert "reading that key fails: the value of key b'limits/retries'" in logged.get(timeout=HANG_S)


@pytest.mark.parametrize("was_deleted", [False, True])
def test_a_key_without_a_valid_value_raises_only_when_it_is_read(stage, was_deleted):
    cache = cache_of(stage, retries="3", timeout="60" if was_deleted else "6O")
    if was_deleted:
        stage.do(stage.cluster.delete, "limits/timeout")
        put(stage, timeout="6O")
        stage.call(cache.sync)

    for read in (lambda: cache["timeout"], lambda: cache.get("timeout", 60), cache.snapshot, cache.values):
        with pytest.raises(errors.InvalidValue, match="limits/timeout") as raised:
            read()
        assert raised.value.key == b"limits/timeout"
    assert (cache["retries"], "timeout" in cache, list(cache)) == (3, True, ["retries", "timeout"])
    assert cache.invalid_keys() == ["timeout"]


@pytest.mark.parametrize("fault", [FaultyCluster.disconnect, FaultyCluster.reject_credentials])
def test_a_reload_keeps_the_last_valid_values_and_decodes_only_new_versions(stage, fault):
    decoded = []
    cache = cache_of(stage, lambda data: decoded.append(data) or int(data), retries="3", timeout="60")
    stage.do(fault, stage.cluster)
    put(stage, timeout="6O")
    stage.do(stage.cluster.compact)
    stage.pass_time(TIMEOUT_S)
    stage.recover()
    assert (cache, cache.invalid_keys()) == ({"retries": 3, "timeout": 60}, ["timeout"])
    assert sorted(decoded) == [b"3", b"60", b"6O"]


@needs_fork
def test_a_forked_worker_inherits_the_last_valid_values(stage):
    def check() -> None:
        put(stage, retries="three")
        stage.call(cache.sync)
        assert (cache, cache.invalid_keys()) == ({"retries": 3, "timeout": 60}, ["retries", "timeout"])

    cache = cache_of(stage, retries="3", timeout="60")
    put(stage, timeout="6O")
    stage.call(cache.sync)
    in_child(stage, check)


def test_no_validator_runs_on_the_loop_thread():
    threads = set()
    with ThreadsStage() as stage:
        cache = cache_of(stage, lambda data: threads.add(threading.current_thread()) or int(data), timeout="60")
        put(stage, timeout="90")
        cache.sync()
        assert cache["timeout"] == 90
        assert stage.do(threading.current_thread) not in threads


def test_a_replaced_value_and_a_dropped_cache_are_freed():
    with AsyncioStage() as stage:
        cache = cache_of(stage, set, timeout="60")
        first = weakref.ref(cache["timeout"])
        put(stage, timeout="90")
        stage.call(cache.sync)
        assert first() is None

        del cache
        collect_garbage()
        stage.pass_time(TIMEOUT_S)
        assert stage.cluster.waiting_requests == 0
