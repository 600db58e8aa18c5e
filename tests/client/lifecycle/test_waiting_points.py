"""Each object gets each of its public calls at each point at which one of its tasks waits.

A first run goes through all faults, and records the points. It is then repeated up to each point, once for each call.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Iterator
from contextlib import suppress

import pytest

from ostraka import aio, errors
from tests.client.lifecycle.stage import RECOVERY_S, TIMEOUT_S, AsyncioStage, FaultyCluster
from tests.client.lifecycle.subjects import KEY, SUBJECTS, RegistrationSubject, Subject

MODULES = {
    "ostraka._client.lifecycle",
    "ostraka._client.subscriptions",
    "ostraka.cache",
    "ostraka.recipes.registration",
    "ostraka.watches",
}
"""The modules whose lines distinguish the points."""


async def update(subject: RegistrationSubject) -> None:
    with suppress(errors.Unauthenticated):  # The registration then keeps its value.
        await subject.object.update("updated")
        subject.value = "updated"


CALLS = {
    "cache": {"sync": lambda subject: subject.object.sync(), "__aenter__": lambda subject: subject.object.__aenter__()},
    "subscription": {
        "started": lambda subject: subject.object.started(),
        "wait": lambda subject: subject.object.wait(),
    },
    "registration": {"update": update, "__aenter__": lambda subject: subject.object.__aenter__()},
}
CLOSING_CALLS = {
    "close": lambda subject: subject.object.close(),
    "client": lambda subject: subject.stage.client.close(),
}


def points_of(loop: asyncio.AbstractEventLoop) -> Iterator[tuple]:
    """Yield the stack of each task of an object, and whether what the task awaits has already happened."""
    for task in asyncio.all_tasks(loop):
        coroutine = task.get_coro()
        if coroutine.cr_frame.f_globals["__name__"] not in MODULES:
            continue

        stack = []
        while inspect.iscoroutine(coroutine):
            if coroutine.cr_frame.f_globals["__name__"] in MODULES:
                stack.append(f"{coroutine.__name__}:{coroutine.cr_frame.f_lineno}")
            coroutine = coroutine.cr_await
        yield *stack, "ready" if task._fut_waiter is None or task._fut_waiter.done() else "waiting"


async def go_through_faults(subject: Subject) -> None:
    """Start during an outage, and then meet a change, a denial and a new cluster."""
    stage = subject.stage
    cluster = stage.cluster
    cluster.put(KEY, "first")
    cluster.disconnect()
    subject.object = subject.create(in_background=True)
    if inspect.isawaitable(subject.object):
        await subject.object

    steps = [
        (1.5, FaultyCluster.heal),
        (2.0, lambda cluster: cluster.delete(KEY) if isinstance(subject, RegistrationSubject) else None),
        (1.0, FaultyCluster.reject_credentials),
        (0.5, FaultyCluster.heal),
        (5.0, FaultyCluster.replace),
        (0.0, lambda cluster: None if isinstance(subject, RegistrationSubject) else cluster.put(KEY, "second")),
        (1.5, FaultyCluster.heal),
    ]
    for seconds, step in steps:
        await stage.sleep(seconds)
        step(cluster)
    await stage.sleep(3.0)


def all_points(kind: str) -> list[tuple]:
    points = {}
    with AsyncioStage() as stage:
        stage.before_iteration = lambda: points.update(dict.fromkeys(sorted(points_of(stage.loop))))
        stage.run(go_through_faults(SUBJECTS[kind](stage)))
        stage.before_iteration = lambda: None
    return list(points)


def call_at_point(subject: Subject, point: tuple, call) -> asyncio.Task:
    """Go through the faults until a task is at a point, and make a call before that task continues."""
    stage = subject.stage
    faults = stage.loop.create_task(go_through_faults(subject))
    calls = []

    def call_if_reached() -> None:
        if not calls and point in points_of(stage.loop):
            calls.append(stage.loop.create_task(call(subject)))
            stage.loop._ready.rotate(1)  # The call becomes the first callback of this iteration.
            faults.cancel()

    stage.before_iteration = call_if_reached
    stage.run(asyncio.wait([faults]))
    stage.before_iteration = lambda: None
    (task,) = calls
    return task


def check_call(kind: str, name: str, point: tuple) -> None:
    with AsyncioStage() as stage:
        subject = SUBJECTS[kind](stage)
        call = call_at_point(subject, point, (CALLS[kind] | CLOSING_CALLS)[name])
        stage.run(asyncio.wait([call], timeout=2 * TIMEOUT_S))
        assert call.done() or name in ("started", "wait")
        call.cancel()
        stage.recover()

        failure = None if call.cancelled() else call.exception()
        assert isinstance(failure, errors.Retryable | errors.OutcomeUnknown | errors.Unauthenticated | None)
        if name in CLOSING_CALLS:
            assert (stage.cluster.waiting_requests, list(points_of(stage.loop))) == (0, [])
            assert kind != "registration" or stage.do(stage.cluster.get, KEY) != subject.value
        elif kind == "subscription" and failure:
            assert subject.object.error is failure  # The caller has received the error, so the subscription has ended.
        else:
            assert subject.works()


@pytest.mark.scaled
@pytest.mark.ci
@pytest.mark.parametrize(("kind", "name"), [(kind, name) for kind in CALLS for name in CALLS[kind] | CLOSING_CALLS])
def test_a_call_ends_in_time_and_leaves_the_object_working_or_closed(kind, name):
    points = all_points(kind)
    assert len(points) > 8
    for point in points:
        try:
            check_call(kind, name, point)
        except BaseException as error:
            error.add_note(f"The call was made at {point}.")
            raise


@pytest.mark.parametrize("kind", CALLS)
def test_every_public_coroutine_is_among_the_calls(kind):
    coroutines = {name for name, _ in inspect.getmembers(getattr(aio, kind.title()), inspect.iscoroutinefunction)}
    assert {name for name in coroutines if not name.startswith("_")} <= {*CALLS[kind], *CLOSING_CALLS}


def test_cancelling_the_start_of_a_registration_at_any_point_leaves_no_key():
    for iterations in range(1, 1000):
        with AsyncioStage() as stage:
            start = stage.loop.create_task(stage.client.register(KEY, "address", ttl=600).__aenter__())
            for _ in range(iterations):
                stage.loop.call_soon(stage.loop.stop)
                stage.loop.run_forever()
            if start.done():
                break

            start.cancel()
            stage.pass_time(RECOVERY_S)
            assert (stage.do(stage.cluster.get, KEY), stage.cluster.waiting_requests) == (None, 0)
    assert 5 < iterations < 999


def test_a_registration_that_is_never_started_warns():
    with AsyncioStage() as stage:
        with pytest.warns(RuntimeWarning, match="'shop/key' was never started") as warned:
            stage.client.register(KEY, "address")
        assert warned[0].filename == __file__

        stage.call(stage.client.register(KEY, "address").close)  # This one is dropped without a warning.
