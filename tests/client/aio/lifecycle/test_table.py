"""A cache, a subscription and a registration react alike to each event, in threads and in asyncio."""

from itertools import permutations

import pytest

from ostraka import errors
from ostraka._aio.cache.mirror import FIRST_WAIT_S
from tests.client.aio.lifecycle.stage import RECOVERY_S, TIMEOUT_S, AsyncioStage, FaultyCluster, ThreadsStage, in_child
from tests.client.aio.lifecycle.subjects import (
    KEY,
    SUBJECTS,
    CacheSubject,
    RegistrationSubject,
    SavedCacheSubject,
    SubscriptionSubject,
)
from tests.client.blocking.threads import needs_fork

pytestmark = pytest.mark.broad

FAULT_S = 4 * TIMEOUT_S
START_FAULTS = {FaultyCluster.disconnect: errors.Retryable, FaultyCluster.reject_credentials: errors.Unauthenticated}


def logged(stage, caplog, text: str) -> int:
    """Close the client, whose messages a thread relays, and return the number of those that contain a text."""
    stage.close_client()
    return sum(text in message for message in caplog.messages)


# -- the process starts during a fault


@pytest.mark.parametrize("fault", START_FAULTS)
def test_a_start_in_the_background_returns_immediately_and_succeeds_after_the_fault(stage, subject, fault, caplog):
    stage.do(stage.cluster.put, KEY, "left by a predecessor")
    stage.do(fault, stage.cluster)
    began = stage.now()
    subject.start(in_background=True)
    assert stage.now() == began

    stage.pass_time(FAULT_S)
    assert not subject.has_reacted()
    stage.recover()
    assert subject.works()
    assert (logged(stage, caplog, "and keeps trying"), logged(stage, caplog, "has recovered")) == (1, 1)


@pytest.mark.parametrize("fault", START_FAULTS)
def test_a_start_in_the_foreground_raises_and_leaves_nothing_running(stage, subject, fault):
    stage.do(fault, stage.cluster)
    with pytest.raises(START_FAULTS[fault]):
        subject.start()

    stage.recover()
    assert (stage.cluster.waiting_requests, stage.do(stage.cluster.get, KEY)) == (0, None)


def test_the_first_read_of_a_blocking_cache_waits_for_a_healthy_cluster():
    with ThreadsStage() as stage:
        stage.do(stage.cluster.put, KEY, "on")
        assert stage.client.cache(KEY, start_in_background=True).text(KEY) == "on"


def test_only_the_first_read_of_a_blocking_cache_waits_during_an_outage(stage):
    stage.do(stage.cluster.disconnect)
    cache = stage.call(stage.client.cache, KEY, start_in_background=True, timeout=60)
    began = stage.now()
    for _ in range(3):
        with pytest.raises(errors.Retryable):
            cache.get(KEY)
    assert stage.now() - began == (FIRST_WAIT_S if isinstance(stage, ThreadsStage) else 0)


# -- faults of a running object


def rejected_credentials(stage, subject) -> None:
    stage.do(stage.cluster.reject_credentials)
    subject.disturb()


def compaction_during_a_disconnection(stage, subject) -> None:
    stage.do(stage.cluster.disconnect)
    subject.disturb()
    stage.do(stage.cluster.compact)


def new_cluster(stage, subject) -> None:
    stage.do(stage.cluster.replace)
    subject.disturb()


@pytest.mark.parametrize("fault", [rejected_credentials, compaction_during_a_disconnection, new_cluster])
def test_an_object_continues_each_time_that_a_fault_ends_and_logs_that(stage, subject, fault, caplog):
    subject.start()
    for _ in range(2):
        stage.pass_time(TIMEOUT_S)
        fault(stage, subject)
        stage.pass_time(FAULT_S)
        assert not subject.has_reacted()

        stage.recover()
        assert subject.works()

    # A registration can notice a new cluster by its lease, and then needs only one attempt, which does not fail.
    notices_by_lease = isinstance(subject, RegistrationSubject) and fault is new_cluster
    assert logged(stage, caplog, "could not renew its lease" if notices_by_lease else "has recovered") == 2


def test_a_brief_denial_has_a_brief_effect(stage, subject):
    subject.start()
    stage.pass_time(TIMEOUT_S)
    rejected_credentials(stage, subject)
    stage.pass_time(0.1)
    stage.do(stage.cluster.heal)
    stage.pass_time(2.1)  # A registration pauses for up to one renewal interval.
    assert subject.has_reacted()


def test_a_cache_that_could_not_load_names_itself_and_the_cause(stage):
    subject = CacheSubject(stage)
    stage.do(stage.cluster.disconnect)
    subject.start(in_background=True)
    stage.pass_time(FAULT_S)
    with pytest.raises(errors.ConnectionLost, match="the prefix b'shop/' is not loaded yet: connection refused"):
        subject.object.get(KEY)


def test_a_registration_logs_its_return_at_the_level_of_its_loss(stage, caplog):
    subject = RegistrationSubject(stage)
    subject.start()
    assert subject.works()
    assert (logged(stage, caplog, "was lost"), logged(stage, caplog, "is confirmed again")) == (1, 1)


# -- pairs of faults


def outage(stage, subject) -> None:
    stage.do(stage.cluster.disconnect)
    subject.disturb()


def denied_permission(stage, subject) -> None:
    stage.do(stage.cluster.deny_permission)
    subject.disturb()


FAULTS = [outage, rejected_credentials, denied_permission, compaction_during_a_disconnection, new_cluster]


def error_of_a_read(faults, *, ends_first: bool) -> type[Exception] | None:
    """Return the error that a cache raises during the second of two faults, before which it has not reloaded."""
    first, second = faults
    reaches_cluster = ends_first or first in (rejected_credentials, denied_permission)
    if second is rejected_credentials and reaches_cluster:
        return errors.Unauthenticated
    if first is denied_permission or (second is denied_permission and reaches_cluster):
        return errors.PermissionDenied
    return errors.Unauthenticated if first is rejected_credentials and not ends_first else None


@pytest.mark.scaled
@pytest.mark.parametrize("ends_first", [False, True], ids=["overlapping", "successive"])
@pytest.mark.parametrize(
    "faults", list(permutations(FAULTS, 2)), ids=lambda pair: " then ".join(f.__name__ for f in pair)
)
@pytest.mark.parametrize("kind", [*SUBJECTS.values(), SavedCacheSubject], ids=lambda kind: kind.__name__)
def test_a_fault_that_has_ended_does_not_decide_the_next_one(stage, kind, faults, ends_first, tmp_path):
    first, second = faults
    subject = kind(stage, tmp_path)
    subject.start()
    assert subject.works()
    last_value = stage.do(stage.cluster.get, KEY)

    first(stage, subject)
    stage.pass_time(FAULT_S)

    # No time passes between the end of the first fault and the start of the second, so nothing can recover.
    with stage.in_one_step():
        if ends_first:
            stage.do(stage.cluster.heal)
            stage.change_token()
        second(stage, subject)
    stage.pass_time(RECOVERY_S)

    assert not subject.has_reacted()
    if isinstance(subject, CacheSubject):
        expected = error_of_a_read(faults, ends_first=ends_first)
        if expected is None:
            assert subject.object.get(KEY) in (last_value, last_value.encode())
        else:
            with pytest.raises(expected):
                subject.object.get(KEY)

    stage.recover()
    assert subject.works()


def test_a_denied_permission_outlasts_a_rejected_and_changed_credential(stage):
    subject = CacheSubject(stage)
    subject.start()
    for fault in (denied_permission, rejected_credentials, outage):
        fault(stage, subject)
        if fault is outage:
            stage.change_token()
        stage.pass_time(RECOVERY_S)
    with pytest.raises(errors.PermissionDenied):
        subject.object.get(KEY)


def test_a_cache_warns_if_an_empty_cluster_has_replaced_its_keys(stage, caplog):
    subject = CacheSubject(stage)
    subject.start()
    assert subject.works()
    stage.do(stage.cluster.replace)
    stage.recover()
    assert (subject.object, subject.object.current) == ({}, True)
    assert (logged(stage, caplog, "is now empty"), logged(stage, caplog, "has recovered")) == (1, 0)


# -- closing during an outage


@pytest.mark.parametrize("has_started", [False, True])
def test_closing_during_an_outage_takes_bounded_time_and_is_final(stage, subject, has_started):
    if has_started:
        subject.start()
    stage.do(stage.cluster.disconnect)
    if not has_started:
        subject.start(in_background=True)
    stage.pass_time(TIMEOUT_S / 2)

    began = stage.now()
    if has_started and isinstance(subject, RegistrationSubject):
        with pytest.raises((errors.Retryable, errors.OutcomeUnknown)):
            stage.call(subject.object.close)
        assert stage.now() - began <= TIMEOUT_S
    else:
        stage.call(subject.object.close)
        assert stage.now() == began

    stage.recover()
    assert (stage.cluster.waiting_requests, stage.do(stage.cluster.get, KEY)) == (0, None)
    subject.disturb()
    stage.pass_time(RECOVERY_S)
    assert not subject.has_reacted()


@pytest.mark.parametrize("has_started", [False, True])
def test_closing_the_client_during_an_outage_takes_bounded_time(stage, subject, has_started):
    if has_started:
        subject.start()
    stage.do(stage.cluster.disconnect)
    if not has_started:
        subject.start(in_background=True)
    stage.pass_time(FAULT_S)

    began = stage.now()
    stage.close_client()
    assert stage.now() - began <= 1.5  # Three steps of closing may each wait for 0.5 s.


@pytest.mark.parametrize("kind", [CacheSubject, RegistrationSubject])
def test_leaving_a_block_during_an_outage_raises_nothing(stage, kind, caplog):
    subject = kind(stage)
    subject.start()
    stage.do(stage.cluster.disconnect)
    began = stage.now()
    stage.leave_block(subject.object)

    assert stage.now() - began <= TIMEOUT_S
    assert logged(stage, caplog, "could not delete its key, which will expire") == (kind is RegistrationSubject)


def test_leaving_the_block_of_a_registration_raises_a_denial(stage):
    subject = RegistrationSubject(stage)
    subject.start()
    stage.do(stage.cluster.reject_credentials)
    with pytest.raises(errors.Unauthenticated):
        stage.leave_block(subject.object)


# -- a fork


@needs_fork
@pytest.mark.parametrize("in_background", [False, True])
def test_nothing_is_silently_stale_after_a_fork(stage, subject, in_background, caplog):
    def check() -> None:
        stage.do(stage.cluster.heal)
        subject.disturb()
        for _ in range(2):
            stage.call(stage.client.get, KEY)
        if isinstance(subject, CacheSubject):
            if isinstance(stage, AsyncioStage):
                with pytest.raises(errors.ClientClosed):
                    subject.object.get(KEY)
            stage.call(subject.object.sync)

        stage.pass_time(RECOVERY_S)
        assert subject.has_reacted() == isinstance(subject, CacheSubject)
        stage.call(subject.object.close)
        assert logged(stage, caplog, "subscribe after the fork") == isinstance(subject, SubscriptionSubject)

    if in_background:  # The start is still in progress at the fork.
        stage.do(stage.cluster.disconnect)
    subject.start(in_background=in_background)
    in_child(stage, check)
    stage.recover()
    assert subject.works()
    assert logged(stage, caplog, "forked") == 0


@needs_fork
def test_the_first_use_of_the_client_resumes_an_inherited_cache_that_nothing_reads():
    def check() -> None:
        stage.client.get("another key")
        subject.disturb()
        stage.pass_time(TIMEOUT_S)
        stage.do(stage.cluster.disconnect)
        assert subject.object.text(KEY) == stage.do(stage.cluster.get, KEY)

    with ThreadsStage() as stage:
        subject = CacheSubject(stage)
        subject.start()
        assert subject.works()
        in_child(stage, check)


@needs_fork
@pytest.mark.parametrize("closer", ["parent", "child"])
def test_a_child_is_not_warned_of_a_closed_subscription(stage, closer, caplog):
    def check() -> None:
        if closer == "child":
            stage.call(subject.object.close)
        stage.call(stage.client.get, KEY)
        assert logged(stage, caplog, "forked") == 0

    subject = SubscriptionSubject(stage)
    subject.start()
    if closer == "parent":
        stage.call(subject.object.close)
    in_child(stage, check)
