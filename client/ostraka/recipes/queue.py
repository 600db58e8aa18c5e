"""The result of taking a job with the asyncio client."""

from ostraka._aio.queue import PendingJob

__all__ = ["PendingJob"]
