"""The errors of the acceptor log, and what the caller must do about each."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

from ostraka_server.base.values import NO_BALLOT, Ballot
from ostraka_server.replica.disk.advice import REPLACE_NODE

type DamageKind = Literal["entry", "footer", "batch", "mark", "header", "segment"]

_LISTED_MAX = 4
"""The number of damaged parts that an error message lists."""


class Damage(NamedTuple):
    """A part of the log that was written and can no longer be read.

    `group`, `slot`, `ballot` and the payload's `hash` are set only for the kind "entry". The kinds "footer" and "mark"
    are the two copies of the metadata that lists the entries of one synced write, and "header" is the metadata at the
    start of a segment file. "batch" stands for entries that no readable metadata lists, and "segment" for a whole file.
    """

    kind: DamageKind
    segment: int
    offset: int
    group: int = 0
    slot: int = 0
    ballot: Ballot = NO_BALLOT
    hash: bytes = b""

    def __str__(self) -> str:
        what: str = self.kind
        if self.kind == "entry":
            what = f"entry of group {self.group}, slot {self.slot}, ballot {'.'.join(map(str, self.ballot))}"
        return f"{what} (segment {self.segment}, offset {self.offset})"


class LogError(Exception):
    """The base class of the acceptor log's errors.

    The node must stop, because it must not acknowledge what it cannot persist.
    """


class LogCorrupt(LogError):
    """Raised if the acceptor log has damage that other replicas cannot repair, so the node cannot start from it.

    Data that may have been acknowledged is unreadable, and the affected slots cannot be identified.

    `damaged` lists what is known about the damage.
    """

    def __init__(self, damaged: Sequence[Damage]) -> None:
        self.damaged = tuple(damaged)
        named = "; ".join(map(str, self.damaged[:_LISTED_MAX]))
        unlisted = len(self.damaged) - _LISTED_MAX
        more = f" and {unlisted} more" if unlisted > 0 else ""
        super().__init__(
            f"the acceptor log is damaged and cannot be repaired: {named}{more}. Leave this data directory unchanged, "
            f"and do not start the node from an older copy of it. Instead, {REPLACE_NODE}."
        )


class EntryDamaged(LogError):
    """Raised if an entry of the acceptor log becomes unreadable while the node runs.

    A restart repairs it from other replicas.
    """

    def __init__(self, damage: Damage) -> None:
        super().__init__(
            f"the acceptor log is damaged: {damage}. Restart the node to repair the entry from the other replicas"
        )


class EntryLost(LogError):
    """Raised if an entry is unreadable because another program has destroyed its segment. The log stays usable.

    Unlike other errors, it need not stop the node, for which a restart would repair nothing.
    """

    def __init__(self, damage: Damage) -> None:
        super().__init__(f"another program has deleted or overwritten a part of the acceptor log: {damage}")


class LogRefused(LogError):
    """Raised if the acceptor log rejects a directory or a request, without changing anything.

    For example, the directory may belong to another node or have an unsupported format version.
    """


class LogMissing(LogError):
    """Raised if an acceptor log that must exist has no segments. Its volume may not be mounted yet."""


class LogFailed(LogError):
    """Raised if a read, write or sync of the acceptor log failed, or the log is closed.

    Every later call that records a change or reads entries raises it too.
    """
