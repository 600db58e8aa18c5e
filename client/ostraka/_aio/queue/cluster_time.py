"""Reads the cluster's time, by which jobs are delayed. No function here uses the wall clock of this process."""

import math
from typing import Final

from ostraka._core.state.core import Core
from ostraka._transport import MEMBERS
from ostraka._util.waiting import Backoff, Retry
from ostraka.errors import Retryable
from ostraka.v1.cluster_pb2 import MembersRequest

READING_AGE_S_MAX: Final = 30.0
"""The age up to which a reading is used to compute the end of a delay. The client's discovery renews it sooner."""
_BACKOFF: Final = Backoff(0.05)


async def read_ms(core: Core, timeout: float) -> int:
    """Request the cluster's time, and return a lower bound on it. Raises Retryable.

    The reading is also recorded in the client's router, where `estimate_ms` finds it.
    """
    deadline = core.clock.now() + timeout
    retry = Retry(core.clock, _BACKOFF, deadline)
    while (sent_at := core.clock.now()) < deadline:
        response = await core.call(MEMBERS, MembersRequest(), deadline - sent_at)
        if response.unix_ms:
            core.caller.router.record_time(response.unix_ms, sent_at)
            return response.unix_ms

        # A time of 0 means that the nodes could not confirm it.
        if not await retry.pause():
            break
    raise Retryable("the nodes could not confirm the cluster's time: run `ostraka health` to check their clocks")


def estimate_ms(core: Core) -> int:
    """Return an upper bound on the cluster's time without a request, or 0 if no node has reported the time."""
    reading = core.caller.router.time_reading
    if reading is None:
        return 0
    elapsed_ms = math.ceil(1000 * (core.clock.now() - reading.sent_at))
    return reading.unix_ms + 1 + elapsed_ms  # The node has rounded its time down to a millisecond.


async def after_ms(core: Core, delay: float, timeout: float, *, age_max: float = READING_AGE_S_MAX) -> int:
    """Return the cluster's time `delay` seconds from now, rounded up. Raises Retryable."""
    reading = core.caller.router.time_reading
    if reading is None or core.clock.now() - reading.sent_at > age_max:
        await read_ms(core, timeout)  # This renews the reading from which the estimate is computed.
    return estimate_ms(core) + math.ceil(1000 * delay)
