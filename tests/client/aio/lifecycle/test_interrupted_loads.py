"""Caches and subscriptions stay correct if the pages of a state are late, or a fault occurs between two of them."""

from functools import partial

import pytest

from ostraka._aio.cache.mirror import FIRST_WAIT_S
from tests.client.aio.lifecycle.stage import TIMEOUT_S, AsyncioStage


@pytest.fixture
def stage(monkeypatch):
    monkeypatch.setattr("ostraka._protocol.feed.feed.INITIAL_PAGE_KEYS", 2)
    with AsyncioStage(follow_new_cluster=False) as stage:
        put_keys(stage, "old")
        yield stage


def put_keys(stage, value: str) -> None:
    for key in "abc":
        stage.do(stage.cluster.put, f"k/{key}", value)


def intercept_pages(cluster, handle) -> None:
    """Call `handle(request, deliver)` in place of delivering a request for a page."""
    receive = cluster.receive

    def intercepted(stream, frame) -> None:
        deliver = partial(receive, stream, frame)
        pages = [call.command.range for call in frame.calls if call.command.range.limit]
        if pages:
            handle(pages[0], deliver)
        else:
            deliver()

    cluster.receive = intercepted


def reject_second_page_once(cluster) -> None:
    def handle(request, deliver) -> None:
        if request.key > b"k/b":
            del cluster.receive
            cluster.reject_credentials()
        deliver()

    intercept_pages(cluster, handle)


def subscribe(stage, **options) -> list[str]:
    """Subscribe to the changes of the keys, and return a list that gets a description of each event."""
    events = []
    decorate = stage.client.on_change(prefix="k/", **options)
    stage.call(decorate, lambda event: events.append(f"{event.kind} {event.key.decode()}"))
    stage.pass_time(TIMEOUT_S)
    return events


def test_a_slow_load_from_a_cluster_that_has_responded_wins_over_the_fallback_file(stage, tmp_path):
    start = partial(stage.client.cache, prefix="k/", fallback_file=tmp_path / "settings.cache", timeout=60)
    stage.call(stage.call(start).close)
    put_keys(stage, "new")

    intercept_pages(stage.cluster, lambda _, deliver: stage.call_at(stage.now() + 2 * FIRST_WAIT_S, deliver))
    assert stage.call(start).text("k/a") == "new"


@pytest.mark.parametrize("prev_kv", [False, True])
def test_a_subscription_to_changes_downloads_the_existing_values_only_if_it_needs_them(stage, prev_kv):
    has_values = set()
    intercept_pages(stage.cluster, lambda request, deliver: (has_values.add(not request.keys_only), deliver()))
    subscribe(stage, prev_kv=prev_kv)
    assert has_values == {prev_kv}


def test_a_key_that_was_deleted_between_two_attempts_to_start_is_never_reported(stage):
    reject_second_page_once(stage.cluster)
    events = subscribe(stage, start_in_background=True)
    stage.do(stage.cluster.delete, "k/a")
    stage.recover()

    stage.do(stage.cluster.disconnect)
    stage.do(stage.cluster.delete, "k/b")
    stage.do(stage.cluster.compact)
    stage.recover()
    assert events == ["delete k/b"]


def test_each_key_of_a_restored_cluster_is_reported_once_although_the_first_read_fails(stage):
    cluster = stage.cluster
    events = subscribe(stage)
    cluster.restored_from = cluster.id
    stage.do(cluster.replace)
    put_keys(stage, "restored")

    reject_second_page_once(cluster)
    stage.recover()
    assert events == ["put k/a"]  # The last event of a page waits until it is known whether more follow.
    stage.recover()
    assert events == ["put k/a", "put k/b", "put k/c"]
