"""An outage meets a subscription that has no confirmed position: at its start, or after it has lost that position."""

import pytest

from ostraka import errors
from ostraka.errors import Status
from ostraka.v1.common_pb2 import FUTURE_REVISION
from tests.client.aio.watches.watching import OUTAGE, fail_requests, put_all, set_behavior, with_client
from tests.rigs.transport.replies import failing


async def pass_outage(cluster, clock) -> None:
    set_behavior(cluster, OUTAGE)
    await clock.sleep(3)
    set_behavior(cluster, None)
    await clock.sleep(15)


@pytest.mark.parametrize("has_handler", [False, True])
@with_client
async def test_an_outage_at_the_start_ends_a_replay_only_if_it_has_on_error(
    cluster, client, clock, has_handler
) -> None:
    await put_all(client, "a")
    keys, reported = [], []
    decorate = client.on_change(prefix="", on_error=reported.append if has_handler else None, timeout=1, after=1)
    decorate(lambda event: keys.append(event.key))
    await pass_outage(cluster, clock)

    assert keys == ([] if has_handler else [b"a"])
    assert [isinstance(error, errors.Retryable) for error in reported] == [True] * has_handler


@with_client
async def test_a_position_that_a_recovery_has_discarded_is_not_used_after_an_outage(cluster, client, clock) -> None:
    await put_all(client, "kept", "lost")
    events = []
    client.on_change(prefix="", initial=True, timeout=1)(events.append)
    await clock.sleep(1)
    events.clear()

    # The recovered cluster lacks a write, and has reached the old revision again when the outage ends.
    del cluster.data[b"lost"]
    fail_requests(cluster, failing(Status.OUT_OF_RANGE, FUTURE_REVISION))
    await pass_outage(cluster, clock)
    assert [(event.kind, event.key) for event in events] == [("put", b"kept"), ("delete", b"lost")]
