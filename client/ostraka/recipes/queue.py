"""The result of taking a job with the asyncio client."""

from __future__ import annotations

from ostraka._aio.queue import PendingJob

__all__ = ["PendingJob"]
