"""Connects the pacer of a bulk transfer to a cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from ostraka._calls.caller import ClusterCaller
from ostraka._calls.discovery import probe_of
from ostraka._shared.levels import BURSTS_LEVEL
from ostraka._shared.pacing import BulkPacer
from ostraka.clock import Clock


def pacer_for(
    caller: Callable[[], ClusterCaller],
    clock: Clock,
    timeout: float,
    *,
    writes: bool = False,
    probe: Callable[[bytes], Awaitable[object]] | None = None,
) -> BulkPacer:
    """Return the pacer of one transfer. By default, its probe passes the leader and a quorum, but no disk.

    `caller` returns the current caller, which changes if a scan continues after a fork or on another event loop.
    """

    async def read_revision(key: bytes) -> None:
        command = probe_of(key, has_credentials=True)  # This form of the probe reads no value.
        await caller().call(command, key, write=False, timeout=timeout)

    def may_burst() -> bool:
        # In an older cluster, a large burst of writes would delay the leader's heartbeats.
        return not writes or caller().router.feature_level >= BURSTS_LEVEL

    return BulkPacer(clock, probe or read_revision, timeout, lambda: caller().is_limited, may_burst)
