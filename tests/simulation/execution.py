"""Checks P6 and P8: all replicas apply the same chosen prefix, and treat only chosen slots as decided."""

import hashlib

from tests.simulation.agreement import Agreement
from tests.simulation.violation import Violation

EMPTY_DIGEST = b""
"""The state before slot 1."""


def next_digest(digest: bytes, payload: bytes) -> bytes:
    """Return the state after applying `payload` to the state `digest`. This is a minimal state machine."""
    return hashlib.blake2b(digest + payload, digest_size=8).digest()


class Execution:
    """Compares the state of each replica with the expected state after each chosen slot."""

    def __init__(self, agreement: Agreement) -> None:
        self._agreement = agreement
        self._digests = [EMPTY_DIGEST]
        self._applied: dict[int, int] = {}

    def restarted(self, replica: int, applied: int, digest: bytes) -> None:
        """Check a replica that recovered its state through slot `applied` from disk."""
        self._applied[replica] = applied
        self._check(replica, applied, digest)

    def applied(self, replica: int, slot: int, digest: bytes) -> None:
        """Check a replica that applied `slot` and now has the state `digest`."""
        if slot != self._applied[replica] + 1:
            raise Violation("P6", f"replica {replica} applied slot {slot} after {self._applied[replica]}")
        self._applied[replica] = slot
        self._check(replica, slot, digest)

    def considers_decided(self, replica: int, decided_through: int) -> None:
        """Check a replica that considers every slot through `decided_through` decided."""
        if decided_through > self._agreement.chosen_through:
            raise Violation(
                "P8",
                f"replica {replica} considers slots through {decided_through} decided, but they are chosen only "
                f"through {self._agreement.chosen_through}",
            )

    def learned(self, replica: int, slot: int, payload: bytes) -> None:
        """Check an entry that a replica learned from others as decided, without voting for it."""
        if not self._agreement.is_chosen(slot, payload):
            raise Violation(
                "P8",
                f"replica {replica} learned {payload!r} for slot {slot}, chosen {self._agreement.chosen.get(slot)}",
            )

    def _check(self, replica: int, slot: int, digest: bytes) -> None:
        self.considers_decided(replica, slot)
        while len(self._digests) <= slot:
            choice = self._agreement.chosen[len(self._digests)]
            self._digests.append(next_digest(self._digests[-1], choice.payload))
        if digest != self._digests[slot]:
            chosen = self._agreement.chosen.get(slot)
            raise Violation(
                "P6", f"replica {replica} at slot {slot}: state differs from that of the chosen prefix, {chosen}"
            )
