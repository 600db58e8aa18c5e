"""Waits for requests that split a shard, which takes as long as the copy of the new shard's keys."""

from collections.abc import Awaitable, Callable
from typing import Final

from ostraka.errors import DeadlineExceeded, OstrakaError, OutcomeUnknown
from ostraka.v1.common_pb2 import DEADLINE

PREPARING_TIMEOUT_S: Final = 20.0
"""The least timeout of a request once its split is known to take long.

A node reports its progress in the last 10 % of the timeout, and the copy can delay that report by more than a second.
The nodes keep a preparation for 30 s, so the request can still be repeated at another node.
"""


def is_preparing(error: OstrakaError) -> bool:
    """Return whether a request has timed out while its split was making progress."""
    # Other errors ask for a retry too, and the last of them is also raised as a timeout.
    return isinstance(error, DeadlineExceeded) and error.detail.reason == DEADLINE and error.detail.retry_after_ms > 0


async def repeat_while_preparing[T](send: Callable[[float], Awaitable[T]], timeout_s: float) -> T:
    """Repeat an idempotent request for as long as the nodes report that they are preparing a split for it.

    `send` gets the timeout of each attempt, which is `timeout_s` at first.
    """
    unknown: OutcomeUnknown | None = None
    may_repeat = True  # A request in doubt is repeated only once, until the nodes report progress again.
    while True:
        try:
            return await send(timeout_s)
        except OutcomeUnknown as error:
            # A preparation uses up the timeout, so the proposal or the report of a busy leader can be too late.
            if not may_repeat:
                raise
            unknown = error
            may_repeat = False
        except OstrakaError as error:
            if not is_preparing(error):
                if unknown is None:
                    raise
                raise unknown from error  # The earlier request may still take effect.
            may_repeat = True
            timeout_s = max(timeout_s, PREPARING_TIMEOUT_S)
