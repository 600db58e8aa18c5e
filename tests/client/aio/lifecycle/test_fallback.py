"""A cache with a fallback file starts during an outage, after a typo and on an empty replacement cluster.

A further cache of the same client stands for a new process, because caches share nothing but the file.
"""

import re
import stat
import threading

import pytest

from ostraka import errors
from ostraka._aio.cache.fallback import CHECK_S, PAUSE_MAX_S
from ostraka._aio.cache.file import RENEWAL_MS, FallbackFile
from ostraka._aio.cache.mirror import FIRST_WAIT_S
from ostraka._core.state.base import core_of
from tests.client.aio.cache.saved_states import file_at
from tests.client.aio.lifecycle.stage import RECOVERY_S, TIMEOUT_S, FaultyCluster, ThreadsStage, in_child
from tests.client.blocking.threads import needs_fork


class Shop:
    """Starts the caches of an application, and inspects their file."""

    def __init__(self, stage, path, caplog) -> None:
        self.stage = stage
        self.path = path
        self._caplog = caplog

    def put(self, **values: str) -> None:
        for name, value in values.items():
            self.stage.do(self.stage.cluster.put, f"limits/{name}", value)

    def start(self, decode=int, **options):
        view = self.stage.client.typed(int, prefix="limits/", codec=(str, decode))
        return self.stage.call(view.cache, **{"fallback_file": self.path, "start_in_background": True} | options)

    def leave_a_copy(self, **values: str) -> None:
        self.put(**values)
        cache = self.start()
        len(cache)
        self.stage.call(cache.close)

    def saved(self) -> dict[str, str] | None:
        state = file_at(self.path, (b"limits/", b"limits0")).read()
        return state and {key.decode().removeprefix("limits/"): entry.text for key, entry in state.entries.items()}

    def logged(self, pattern: str) -> int:
        self.stage.close_client()  # A thread relays the messages of a blocking client.
        return sum(bool(re.search(pattern, message)) for message in self._caplog.messages)


@pytest.fixture
def shop(stage, tmp_path, caplog):
    return Shop(stage, tmp_path / "settings.cache", caplog)


# -- an outage


@pytest.mark.deep
@pytest.mark.parametrize("in_background", [False, True])
@pytest.mark.parametrize("timeout", [0.5, 60], ids=["the load fails", "the load is late"])
def test_a_cache_that_starts_during_an_outage_serves_the_file_until_it_has_loaded(stage, shop, in_background, timeout):
    shop.leave_a_copy(size="50", gone="1")
    stage.do(stage.cluster.disconnect)
    shop.put(size="60")
    stage.do(stage.cluster.delete, "limits/gone")

    began = stage.now()
    cache = shop.start(start_in_background=in_background, timeout=timeout)
    assert (cache, cache.current) == ({"gone": 1, "size": 50}, False)
    assert stage.now() - began <= min(timeout, FIRST_WAIT_S)
    with pytest.raises(errors.Retryable):
        stage.call(cache.sync, 5)

    stage.recover()
    assert (cache, cache.current, shop.saved()) == ({"size": 60}, True, {"size": "60"})
    assert shop.logged(r"serves the fallback file .*settings.cache, which was current \d+ s ago") == 1


@pytest.mark.deep
def test_the_age_counts_from_the_time_at_which_a_process_was_last_current(stage, shop):
    shop.put(size="50")
    running = shop.start(start_in_background=False)
    stage.pass_time(300)  # No key changes.
    assert running.age == 0

    stage.do(stage.cluster.disconnect)
    stage.pass_time(200)
    new = shop.start(start_in_background=False)
    assert running.age == pytest.approx(200, abs=2 * TIMEOUT_S)
    assert running.age <= new.age <= running.age + RENEWAL_MS / 1000 + CHECK_S

    # A file that is written again during the outage is no newer than its keys.
    stage.call(new.close)
    shop.path.unlink()
    stage.pass_time(CHECK_S)
    assert shop.start(start_in_background=False).age == pytest.approx(running.age, abs=0.01)

    stage.recover()
    assert running.age == 0


def test_the_waits_of_several_caches_for_a_silent_cluster_do_not_add_up(tmp_path, caplog):
    with ThreadsStage() as stage:
        shop = Shop(stage, tmp_path / "settings.cache", caplog)
        shop.leave_a_copy(size="50")
        stage.do(stage.cluster.disconnect)
        caches = [shop.start(timeout=60) for _ in range(4)]
        began = stage.now()
        assert [cache["size"] for cache in caches] == [50] * 4
        assert stage.now() - began == pytest.approx(FIRST_WAIT_S)

        # A later cache has not had its chance yet, so it waits for the cluster, whose value wins.
        stage.recover()
        shop.put(size="60")
        assert shop.start()["size"] == 60


@pytest.mark.deep
@needs_fork
def test_a_forked_process_waits_only_once_for_its_inherited_caches(tmp_path, caplog):
    def check() -> None:
        began = stage.now()
        assert [cache["size"] for cache in caches] == [50] * 4
        assert stage.now() - began == pytest.approx(FIRST_WAIT_S)

    with ThreadsStage() as stage:
        shop = Shop(stage, tmp_path / "settings.cache", caplog)
        shop.put(size="50")
        caches = [shop.start(start_in_background=False, fallback_file=None, timeout=60) for _ in range(4)]
        stage.do(stage.cluster.disconnect)
        in_child(stage, check)


def test_a_plain_cache_restores_binary_keys_with_their_revisions_and_its_position(stage, shop):
    stage.call(stage.client.put, b"\xff\n", b"\0\xfe\n")
    first = stage.call(stage.client.cache, prefix="", fallback_file=str(shop.path))
    stage.call(first.close)
    stage.do(stage.cluster.disconnect)

    second = stage.call(stage.client.cache, prefix="", fallback_file=shop.path)
    assert (second.entry(b"\xff\n"), second.position) == (first.entry(b"\xff\n"), first.position)
    assert (second, stat.S_IMODE(shop.path.stat().st_mode)) == ({b"\xff\n": b"\0\xfe\n"}, 0o600)


def test_a_healthy_cluster_wins(stage, shop):
    shop.leave_a_copy(size="50", gone="1")
    shop.put(size="60")
    stage.do(stage.cluster.delete, "limits/gone")
    cache = shop.start()
    assert (cache, cache.current, shop.logged("fallback")) == ({"size": 60}, True, 0)


def test_without_a_copy_a_start_during_an_outage_fails_as_usual(stage, shop):
    stage.do(stage.cluster.disconnect)
    with pytest.raises(errors.Retryable):
        shop.start(start_in_background=False)
    with pytest.raises(errors.Retryable):
        shop.start().get("size")
    assert list(shop.path.parent.iterdir()) == []


@pytest.mark.deep
@needs_fork
def test_a_forked_process_prefers_a_file_that_is_newer_than_its_inherited_keys(tmp_path, caplog):
    def check() -> None:
        shop.path.write_bytes(newer)
        assert cache["size"] == 60

    with ThreadsStage() as stage:
        shop = Shop(stage, tmp_path / "settings.cache", caplog)
        shop.put(size="50")
        cache = shop.start(start_in_background=False)
        stage.do(stage.cluster.reject_credentials)
        stage.pass_time(0.1)

        # The first cache is pausing between two attempts, and misses this change.
        stage.do(stage.cluster.heal)
        shop.leave_a_copy(size="60")
        newer = shop.path.read_bytes()
        stage.do(stage.cluster.disconnect)
        stage.change_token()
        stage.pass_time(RECOVERY_S)
        assert cache["size"] == 50
        in_child(stage, check)


# -- invalid values


def test_a_cache_that_starts_after_a_typo_serves_and_keeps_the_saved_value(stage, shop):
    shop.leave_a_copy(size="50", retries="3")
    shop.put(size="6O", retries="4")
    cache = shop.start()
    assert (cache, cache.invalid_keys(), cache.current) == ({"size": 50, "retries": 4}, ["size"], True)
    assert shop.saved() == {"size": "50", "retries": "4"}
    assert shop.logged(r"keeps the last valid value of a key, from the fallback file .* \d+ s ago") == 1


def test_a_running_cache_saves_the_last_valid_value_and_removes_a_deleted_key(stage, shop):
    shop.put(size="40", gone="1", again="2")
    cache = shop.start(start_in_background=False)
    with stage.in_one_step():
        for value in ("50", "6O", "6o"):
            shop.put(size=value)
        stage.do(stage.cluster.delete, "limits/gone")
        stage.do(stage.cluster.delete, "limits/again")
        shop.put(again="two")
    stage.pass_time(TIMEOUT_S)
    assert (cache["size"], shop.saved()) == (50, {"size": "50", "again": "two"})


def test_a_typo_in_a_first_value_leaves_the_key_missing_in_later_processes(stage, shop):
    shop.leave_a_copy(retries="3")
    shop.put(size="5O")
    for fault in (FaultyCluster.heal, FaultyCluster.heal, FaultyCluster.disconnect):
        stage.do(fault, stage.cluster)
        cache = shop.start()
        assert (cache.get("size", 20), cache, cache.invalid_keys()) == (20, {"retries": 3}, ["size"])
        stage.call(cache.close)


def test_saved_values_are_validated_and_an_invalid_one_does_not_look_missing(stage, shop):
    def at_most_ten(data: bytes) -> int:
        return range(11)[int(data)]

    shop.leave_a_copy(size="50", retries="3", typo="6O")
    stage.do(stage.cluster.disconnect)
    cache = shop.start(at_most_ten)
    assert (cache["retries"], cache.invalid_keys()) == (3, ["size", "typo"])
    for key in ("size", "typo"):
        with pytest.raises(errors.InvalidValue):
            cache.get(key, 20)


# -- denials


@pytest.mark.parametrize("start", ["running", "background", "foreground"])
@pytest.mark.parametrize(
    ("fault", "error"),
    [
        (FaultyCluster.reject_credentials, errors.Unauthenticated),
        (FaultyCluster.deny_permission, errors.PermissionDenied),
    ],
)
def test_the_file_is_not_used_during_a_denial_and_outlasts_it(stage, shop, fault, error, start):
    shop.leave_a_copy(size="50")
    cache = shop.start(start_in_background=False) if start == "running" else None
    stage.do(fault, stage.cluster)
    if start == "foreground":
        with pytest.raises(error):
            shop.start(start_in_background=False)
    else:
        cache = shop.start() if cache is None else cache
        stage.pass_time(TIMEOUT_S)
        with pytest.raises(error):
            cache.get("size")
    assert shop.saved() == {"size": "50"}


@pytest.mark.deep
def test_a_changed_credential_lets_a_cache_fall_back_during_the_next_outage(stage, shop):
    shop.leave_a_copy(size="50")
    stage.do(stage.cluster.reject_credentials)
    cache = shop.start()
    stage.pass_time(TIMEOUT_S)
    stage.do(stage.cluster.disconnect)
    stage.pass_time(RECOVERY_S)
    with pytest.raises(errors.Unauthenticated):
        cache.get("size")

    stage.change_token()
    stage.pass_time(RECOVERY_S)
    assert (cache, cache.current) == ({"size": 50}, False)


@pytest.mark.parametrize("is_running", [False, True])
def test_a_denial_by_an_empty_replacement_cluster_loses_no_saved_value(stage, shop, is_running):
    shop.leave_a_copy(size="50")
    stage.do(stage.cluster.replace)
    stage.recover()
    stage.do(stage.cluster.deny_permission)
    denied = shop.start()
    stage.pass_time(RECOVERY_S)
    with pytest.raises(errors.PermissionDenied):
        denied.get("size")

    if not is_running:
        stage.call(denied.close)
    stage.recover()
    cache = denied if is_running else shop.start()
    assert (cache, cache.current, shop.saved()) == ({"size": 50}, False, {"size": "50"})


# -- another cluster


@pytest.mark.deep
@pytest.mark.parametrize("is_running", [False, True])
def test_the_saved_values_outlast_an_empty_replacement_cluster_until_its_first_key(stage, shop, is_running):
    shop.leave_a_copy(size="50", retries="3")
    running = shop.start(start_in_background=False) if is_running else None
    stage.do(stage.cluster.replace)
    stage.recover()
    cache = running if is_running else shop.start()

    assert (cache, cache.current) == ({"size": 50, "retries": 3}, False)
    with pytest.raises(errors.Retryable, match="has none of the keys"):
        stage.call(cache.sync)
    assert shop.saved() == {"size": "50", "retries": "3"}

    shop.put(size="6O")
    stage.call(cache.sync)
    stage.pass_time(TIMEOUT_S)
    assert (cache, cache.current, shop.saved()) == ({"size": 50}, True, {"size": "50"})

    # The revisions of the previous cluster do not hold the file back.
    shop.put(size="60")
    stage.pass_time(TIMEOUT_S)
    assert shop.saved() == {"size": "60"}
    assert (shop.logged("serves .* has none of the keys"), shop.logged("has recovered")) == (1, 1)


def test_deleting_all_keys_of_the_same_cluster_empties_the_cache_and_the_file(stage, shop):
    shop.leave_a_copy(size="50")
    stage.do(stage.cluster.delete, "limits/size")
    cache = shop.start()
    assert (cache, cache.current, shop.saved()) == ({}, True, {})


# -- unusable files


@pytest.mark.deep
@pytest.mark.parametrize(
    ("spoil", "problem", "is_replaced"),
    [
        (lambda data: data[:-1], "is damaged", True),
        (lambda data: b"[settings]\n", "is not a fallback file", False),
    ],
    ids=["damaged", "foreign"],
)
def test_an_unusable_file_causes_one_warning(stage, shop, spoil, problem, is_replaced):
    shop.leave_a_copy(size="50")
    spoiled = spoil(shop.path.read_bytes())
    shop.path.write_bytes(spoiled)
    stage.do(stage.cluster.disconnect)
    cache = shop.start()
    stage.pass_time(RECOVERY_S)
    with pytest.raises(errors.Retryable):
        cache.get("size")

    stage.recover()
    stage.pass_time(2 * PAUSE_MAX_S)
    assert (cache, shop.path.read_bytes() != spoiled, shop.logged(problem)) == ({"size": 50}, is_replaced, 1)


def test_an_unwritable_directory_causes_one_warning_and_the_file_follows_when_that_ends(stage, shop):
    shop.path = shop.path.parent / "missing" / "settings.cache"
    shop.put(size="50")
    cache = shop.start()
    stage.pass_time(3 * PAUSE_MAX_S)
    assert (cache, cache.current) == ({"size": 50}, True)

    shop.path.parent.mkdir()
    stage.pass_time(PAUSE_MAX_S + TIMEOUT_S)
    assert (shop.saved(), shop.logged("cannot be written: .*No such file")) == ({"size": "50"}, 1)


@pytest.mark.parametrize(("path", "error"), [("", ValueError), (True, TypeError)])
def test_an_invalid_path_is_rejected(shop, path, error):
    with pytest.raises(error, match="fallback_file"):
        shop.start(fallback_file=path)


def test_a_relative_path_does_not_follow_the_working_directory(stage, shop, monkeypatch):
    monkeypatch.chdir(shop.path.parent)
    cache = shop.start(fallback_file=shop.path.name)
    monkeypatch.chdir(shop.path.parent.parent)
    shop.put(size="50")
    stage.pass_time(TIMEOUT_S)
    assert (cache, shop.saved()) == ({"size": 50}, {"size": "50"})


def test_a_redirected_client_neither_reads_nor_writes_the_file(stage, shop):
    shop.leave_a_copy(size="50")
    stage.do(core_of(getattr(stage.client, "_inner", stage.client)).mark_redirected)
    shop.put(size="6O", retries="3")
    cache = shop.start()
    assert cache["retries"] == 3
    stage.pass_time(TIMEOUT_S)
    with pytest.raises(errors.InvalidValue):
        cache.get("size")
    assert shop.saved() == {"size": "50"}


# -- writing


def test_the_file_exists_after_the_first_read(shop):
    shop.put(size="50")
    assert (shop.start()["size"], shop.saved()) == (50, {"size": "50"})


@pytest.mark.parametrize("fault", [FaultyCluster.heal, FaultyCluster.disconnect, FaultyCluster.replace])
def test_a_running_cache_writes_a_missing_or_damaged_file_again(stage, shop, fault):
    shop.put(size="50")
    cache = shop.start(start_in_background=False)
    stage.pass_time(TIMEOUT_S)
    stage.do(fault, stage.cluster)
    if fault is FaultyCluster.replace:
        stage.recover()
    for spoil in (shop.path.unlink, lambda: shop.path.write_bytes(shop.path.read_bytes()[:-1])):
        spoil()
        stage.pass_time(CHECK_S + TIMEOUT_S)
        assert (cache, shop.saved()) == ({"size": 50}, {"size": "50"})


@pytest.mark.deep
@pytest.mark.parametrize("closes", ["cache", "client"])
def test_closing_writes_the_last_change(stage, shop, closes):
    cache = shop.start()
    assert cache == {}
    shop.put(size="50")
    stage.call(cache.sync)
    assert shop.saved() == {}  # The pause after the first write has not ended.
    stage.close_client() if closes == "client" else stage.call(cache.close)
    assert shop.saved() == {"size": "50"}


@pytest.mark.deep
def test_frequent_changes_are_combined(stage, shop):
    cache = shop.start(start_in_background=False)
    stage.file_operations.clear()
    for size in range(100):
        shop.put(size=str(size))
        stage.pass_time(0.005)
    stage.pass_time(TIMEOUT_S)
    assert (cache["size"], shop.saved()) == (99, {"size": "99"})
    assert len(stage.file_operations) <= 6


def test_a_write_that_hangs_blocks_neither_reads_nor_changes_nor_closing(stage, shop, monkeypatch):
    may_continue = threading.Event()
    monkeypatch.setattr(FallbackFile, "save", lambda *_: may_continue.wait())
    monkeypatch.setattr(stage, "has_file_operations", lambda: False)
    shop.put(size="50")
    try:
        cache = stage.call(stage.client.cache, prefix="limits/", fallback_file=shop.path)
        shop.put(size="60")
        stage.call(cache.sync)
        assert (cache.text("limits/size"), cache.current, len(stage.file_operations)) == ("60", True, 1)
        stage.close_client()
    finally:
        may_continue.set()
