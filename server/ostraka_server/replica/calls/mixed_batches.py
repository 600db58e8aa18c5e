"""Divides a batch whose other members would delay a renewal.

A batch has only the priority that all its members have. A limiter that would delay or reject such a batch responds
with `division` instead, after which every SDK sends the members separately.
"""

from ostraka.v1.exchange_pb2 import BatchRequest, Reply
from ostraka_server.replica.calls.conditions import Condition


def has_renewal(batch: BatchRequest) -> bool:
    """Return whether a member prolongs a lease. The indivisible batch that copies a lease has none."""
    renewals = (command.renew for command in batch.commands if command.HasField("renew"))
    # A renewal that adds 0 ms only reads or records the shards of its leases.
    return any(renewal.ttl_ms or not renewal.add for renewal in renewals)


def division() -> Reply:
    """Return the error that asks the client to divide its batch."""
    return Condition.BATCH_BLOCKED.reply(
        "the renewals in this batch would have to wait for its other requests: send each request separately"
    )
