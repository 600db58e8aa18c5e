"""Recognizes the renewals of leases, which overtake waiting calls both in the SDK and on a node."""

from __future__ import annotations

from google.protobuf.message import DecodeError

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lease_pb2 import RenewRequest

_RENEW_TAG = Command(renew=RenewRequest()).SerializeToString()[:-1]
_TAG_OFFSET_MAX = 1024
"""Only the session and the user precede the request in a serialized command."""


def is_renewal(command: bytes) -> bool:
    """Return whether a serialized command is a renewal. Nearly all others are recognized without being decoded."""
    if command.find(_RENEW_TAG, 0, _TAG_OFFSET_MAX) < 0:
        return False
    try:
        return Command.FromString(command).HasField("renew")
    except DecodeError:
        return False
