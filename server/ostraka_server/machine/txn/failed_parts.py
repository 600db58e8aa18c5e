"""The claims of a part of a cross-shard transaction in which an operation fails.

Such a part writes nothing, but its error must stay true until the anchor has evaluated its compares. It therefore
claims its keys for reading. Both functions are part of the entry format.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ostraka.v1.transaction_pb2 import Part
from ostraka_server.commands.members import key_of
from ostraka_server.machine.claims import Claim
from ostraka_server.machine.updates import check_counter
from ostraka_server.values import Row


def claims_if_failed(claims: Iterable[Claim]) -> tuple[Claim, ...]:
    """Return what a part with these claims needs if it fails. It attaches no key, so its leases may end."""
    return tuple(claim._replace(writes=False) for claim in claims if not claim.is_of_lease)


def is_bound_to_fail(part: Part, get_row: Callable[[bytes], Row | None]) -> bool:
    """Return True if the stored value of a counter shows that a part cannot succeed, without executing the part."""
    changed = set()  # The keys that earlier operations write, whose stored values therefore show nothing.
    for operation in part.operations[:]:
        if operation.delete.range_end:
            return False  # Any later increment may find its key deleted.

        key = key_of(operation) or operation.leased_put.put.key
        is_increment = operation.HasField("increment")
        if is_increment and key not in changed and check_counter(operation.increment, get_row(key)) is not None:
            return True

        is_read = operation.HasField("get") or operation.increment.check_only
        if not is_read:
            changed.add(key)
    return False
