"""Checks the sizes of etcd's keys and values against the limits of the cluster that is to store them."""

from typing import Final

from ostraka._protocol.etcd_prefix import VALUE_BYTES_MAX
from ostraka._protocol.key_ranges import SMALLEST_KEY
from ostraka._transport.connection import COMMAND_BYTES_MAX
from ostraka.backup._restore_steps import Steps
from ostraka.errors import TooLarge
from ostraka_cli.etcd.connection import SourceError
from ostraka_cli.etcd.source import shown

_ROW_BYTES_MAX: Final = COMMAND_BYTES_MAX - 1024
"""The size of a value and two copies of its key that fits into one step, whatever the cluster allows."""


class Sizes:
    """Checks keys and values. It sends a request only for a size that exceeds all that the cluster has accepted."""

    def __init__(self, steps: Steps, prefix: bytes) -> None:
        self._steps = steps
        self._prefix = prefix

        # These are the largest sizes that the cluster is known to accept.
        self._accepted_key_bytes = 0
        self._accepted_value_bytes = VALUE_BYTES_MAX

    async def check(self, key: bytes, value: bytes) -> None:
        """Raise SourceError if a key of etcd, which lacks the prefix, cannot be stored with its value."""
        key_bytes = len(self._prefix) + len(key)
        value_bytes = len(value)
        if 2 * key_bytes + value_bytes > _ROW_BYTES_MAX:
            raise _too_large(key, f"its value has {value_bytes} bytes, which no import can send", "shorten its value")

        if key_bytes > self._accepted_key_bytes:
            if not await self._accepts(key_bytes=key_bytes):
                why = f"it has {key_bytes} bytes with the prefix"
                raise _too_large(key, why, "raise limits.key_bytes_max on every node")
            self._accepted_key_bytes = key_bytes

        if value_bytes > self._accepted_value_bytes:
            if not await self._accepts(value_bytes=value_bytes):
                why = f"its value has {value_bytes} bytes"
                raise _too_large(key, why, "raise etcd.request_bytes_max on every node")
            self._accepted_value_bytes = value_bytes

    async def _accepts(self, key_bytes: int = 0, value_bytes: int = 0) -> bool:
        try:
            await self._steps.state(self._prefix or SMALLEST_KEY, key_bytes, value_bytes)
        except TooLarge:
            return False
        return True


def _too_large(key: bytes, why: str, remedy: str) -> SourceError:
    return SourceError(f"the key {shown(key)} cannot be stored, because {why}: delete it in etcd, or {remedy}")
