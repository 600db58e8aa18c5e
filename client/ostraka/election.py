"""The result of observing an election with the asyncio client."""

from ostraka._aio.locks.election import Observation

__all__ = ["Observation"]
