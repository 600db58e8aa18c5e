"""The repairs of a registration, for faults that its watch does not report or that make a repair fail."""

import asyncio
from itertools import pairwise

import pytest

from ostraka import errors
from ostraka.errors import Status
from ostraka.v1 import common_pb2
from tests.client.aio.lifecycle.stage import RECOVERY_S, TIMEOUT_S, AsyncioStage
from tests.client.aio.lifecycle.subjects import KEY
from tests.rigs.transport.replies import failing

DENIAL = failing(Status.PERMISSION_DENIED, common_pb2.PERMISSION_DENIED)
HUGE = b"x" * 2_000_000


@pytest.fixture
def stage():
    with AsyncioStage() as stage:
        yield stage


def register(stage, ttl: float = 600):
    return stage.call(stage.client.register, KEY, "a", ttl=ttl)


def intercept(stage, monkeypatch, kind: str, behavior) -> list[float]:
    """Reply to the requests of one kind with a behavior, or never if it is None. Return a list of their times."""

    def receive(stream, frame) -> None:
        for call in [each for each in frame.calls if each.command.HasField(kind)]:
            times.append(stage.now())
            if behavior is not None:
                stage.cluster._respond(stream, call.id, behavior(call))
            frame.calls.remove(call)
        original(stream, frame)

    times = []
    original = stage.cluster.receive
    monkeypatch.setattr(stage.cluster, "receive", receive)
    return times


@pytest.mark.parametrize("is_taken", [False, True])
def test_an_update_finds_a_delete_or_a_takeover_that_the_watch_has_not_reported(stage, monkeypatch, is_taken, caplog):
    intercept(stage, monkeypatch, "changes", None)
    registration = register(stage)
    if is_taken:
        stage.cluster.put(KEY, "other")
    else:
        stage.cluster.delete(KEY)

    assert stage.call(registration.update, "b") != is_taken
    assert (registration.taken, stage.cluster.get(KEY)) == (is_taken, "other" if is_taken else "b")
    assert ("was taken over" if is_taken else "was lost") in caplog.text


def test_a_takeover_is_reported_before_the_repair_confirms_it(stage):
    registration = register(stage)
    stage.pass_time(TIMEOUT_S)
    stage.do(stage.cluster.put, KEY, "other")
    stage.pass_time(0.001)
    assert (registration.registered, registration.taken) == (False, True)


@pytest.mark.deep
def test_denied_repairs_back_off_and_the_key_does_not_count_as_registered(stage, monkeypatch):
    registration = register(stage)
    stage.pass_time(TIMEOUT_S)
    attempts = intercept(stage, monkeypatch, "txn", DENIAL)
    with pytest.raises(errors.PermissionDenied):
        stage.call(registration.update, "b")
    stage.pass_time(200)

    # The mean pause grows from 0.5 s to 5 s, and no pause exceeds twice its mean.
    pauses = [later - earlier for earlier, later in pairwise(attempts)]
    assert not registration.registered
    assert sum(pauses) / len(pauses) > 2.5 and max(pauses) <= 10

    monkeypatch.undo()
    stage.pass_time(10)
    assert (registration.registered, stage.cluster.get(KEY)) == (True, "a")


@pytest.mark.deep
@pytest.mark.parametrize(("deferred", "expected"), [("c", "c"), (HUGE, "b")], ids=["valid", "too large"])
def test_a_deferred_value_is_written_or_replaced_by_the_last_confirmed_one(stage, deferred, expected):
    registration = register(stage)
    assert stage.call(registration.update, "b")
    stage.do(stage.cluster.disconnect)
    stage.pass_time(TIMEOUT_S)
    assert not stage.call(registration.update, deferred)

    stage.cluster.delete(KEY)
    stage.recover()
    stage.pass_time(2 * RECOVERY_S)
    assert (registration.registered, stage.cluster.get(KEY)) == (True, expected)


def test_a_rejected_update_does_not_undo_a_concurrent_one(stage):
    async def update_twice():
        return await asyncio.gather(registration.update(HUGE), registration.update("b"), return_exceptions=True)

    registration = register(stage)
    rejected, is_confirmed = stage.run(update_twice())
    stage.pass_time(RECOVERY_S)
    assert (type(rejected), is_confirmed, stage.cluster.get(KEY)) == (errors.TooLarge, True, "b")


def test_a_process_that_was_paused_beyond_its_ttl_is_not_registered(stage):
    registration = register(stage, ttl=6)
    stage.time += 6  # No task has run yet that could notice this.
    assert not registration.registered


def test_a_failed_start_closes_the_registration(stage):
    registration = stage.client.register(KEY, "a")
    stage.cluster.disconnect()
    with pytest.raises(errors.Retryable):
        stage.call(registration.__aenter__)

    stage.recover()
    with pytest.raises(RuntimeError, match="is closed"):
        stage.call(registration.__aenter__)
