"""The result of observing an election with the asyncio client."""

from __future__ import annotations

from ostraka._aio.locks.election import Observation

__all__ = ["Observation"]
