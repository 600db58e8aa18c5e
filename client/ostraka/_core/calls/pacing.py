"""Connects the pacer of a bulk transfer to a cluster."""

from collections.abc import Awaitable, Callable

from ostraka._core.calls.caller import ClusterCaller
from ostraka._core.calls.discovery import probe_of
from ostraka._protocol.pacing import BulkPacer
from ostraka._util.clock import Clock


def pacer_for(
    caller: Callable[[], ClusterCaller],
    clock: Clock,
    timeout: float,
    *,
    probe: Callable[[bytes], Awaitable[object]] | None = None,
) -> BulkPacer:
    """Return the pacer of one transfer. By default, its probe passes the leader and a quorum, but no disk.

    `caller` returns the current caller, which changes if a scan continues after a fork or on another event loop.
    """

    async def read_revision(key: bytes) -> None:
        command = probe_of(key, has_credentials=True)  # This form of the probe reads no value.
        await caller().call(command, key, write=False, timeout=timeout)

    return BulkPacer(clock, probe or read_revision, timeout, lambda: caller().is_limited)
