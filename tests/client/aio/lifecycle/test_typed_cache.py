"""A typed cache keeps the last valid value of each key, through everything that its cache goes through."""

import queue
import threading
import weakref
from dataclasses import dataclass

import pytest

from ostraka import errors
from ostraka._util import process
from tests.client.aio.lifecycle.stage import TIMEOUT_S, AsyncioStage, FaultyCluster, ThreadsStage, in_child
from tests.client.aio.watches.watching import HANG_S
from tests.client.blocking.threads import needs_fork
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
    cache["a"].append(2)
    cache.snapshot()["a"].append(3)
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
    monkeypatch.setattr("ostraka._aio.typed.decoding._logger.error", lambda text, problem: logged.put(text % problem))
    cache = cache_of(stage, timeout="60")
    put(stage, timeout="6O", retries="three")
    stage.call(cache.sync)

    assert "keeps the last valid value of a key: the value of key b'limits/timeout'" in logged.get(timeout=HANG_S)
    assert "treats a new key as missing: the value of key b'limits/retries'" in logged.get(timeout=HANG_S)


@pytest.mark.parametrize("history", ["new", "deleted", "missed"])
def test_a_typo_in_a_first_value_leaves_the_key_missing(stage, history):
    cache = cache_of(stage, retries="3", **({"timeout": "60"} if history == "deleted" else {}))
    if history == "missed":
        stage.do(stage.cluster.disconnect)
    stage.do(stage.cluster.delete, "limits/timeout")
    for value in ("6O", "6o"):
        put(stage, timeout=value)
    if history == "missed":
        stage.do(stage.cluster.compact)
    stage.recover()

    assert (cache.get("timeout", 30), "timeout" in cache, len(cache), list(cache)) == (30, False, 1, ["retries"])
    assert (cache.snapshot(), cache.invalid_keys()) == ({"retries": 3}, ["timeout"])
    with pytest.raises(KeyError):
        cache["timeout"]

    put(stage, timeout="90")
    stage.call(cache.sync)
    assert (cache["timeout"], cache.invalid_keys()) == (90, [])


def test_a_misspelled_member_leaves_the_last_valid_value(stage):
    @dataclass
    class Checkout:
        enabled: bool = True

    put(stage, checkout='{"enabled": false}')
    view = stage.client.typed(Checkout, prefix="limits/")
    cache = stage.call(view.cache)
    put(stage, checkout='{"enabeld": false}')
    stage.call(cache.sync)
    assert (cache["checkout"], cache.invalid_keys()) == (Checkout(enabled=False), ["checkout"])


@pytest.mark.parametrize(
    ("selection", "remedy"), [({"prefix": "eu/"}, "the whole key, b'eu/size'"), ({"key": "eu"}, "only key is b'eu'")]
)
def test_a_lookup_outside_the_cached_keys_raises(stage, selection, remedy):
    cache = stage.call(stage.client.typed(int, prefix="limits/").cache, **selection)
    for read in (cache.get, cache.__getitem__, cache.__contains__):
        with pytest.raises(ValueError, match=f"can never contain b'size': .*{remedy}"):
            read("size")


def test_a_lookup_that_repeats_the_prefix_raises(stage):
    cache = stage.call(stage.client.typed(bool, prefix="switches/").cache)
    assert cache.get("pay", True) is True
    with pytest.raises(ValueError, match="without b'switches/'"):
        cache.get("switches/pay", True)


def test_each_read_decodes_a_value_that_cannot_be_copied(stage):
    cache = cache_of(stage, lambda data: [int(data), threading.Lock()], timeout="60")
    cache["timeout"].clear()
    assert cache["timeout"][0] == 60


def test_a_key_without_a_valid_state_raises_only_when_it_is_read(stage):
    cache = cache_of(stage, retries="3", timeout="6O")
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


@pytest.mark.deep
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


def test_a_fork_waits_for_the_decoder_thread_which_could_hold_the_lock_of_a_log_file():
    seen = queue.Queue()

    def decode(data):
        seen.put((threading.current_thread().name, bool(process.fork_delays)))
        return int(data)

    with ThreadsStage() as stage:
        cache = cache_of(stage, decode)
        put(stage, timeout="90")
        cache.sync()
        assert seen.get(timeout=HANG_S) == ("ostraka-decoder", True)


def test_no_validator_runs_on_the_loop_thread():
    threads = set()
    with ThreadsStage() as stage:
        cache = cache_of(stage, lambda data: threads.add(threading.current_thread()) or int(data), timeout="60")
        put(stage, timeout="90")
        cache.sync()
        assert cache["timeout"] == 90
        assert stage.do(threading.current_thread) not in threads


@pytest.mark.deep
def test_a_replaced_value_and_a_dropped_cache_are_freed():
    with AsyncioStage() as stage:
        cache = cache_of(stage, frozenset, timeout="60")
        first = weakref.ref(cache["timeout"])
        assert first() is not None
        put(stage, timeout="90")
        stage.call(cache.sync)
        assert first() is None

        del cache
        collect_garbage()
        stage.pass_time(TIMEOUT_S)
        assert stage.cluster.waiting_requests == 0
