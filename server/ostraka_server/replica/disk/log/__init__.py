"""The acceptor log, which persists the promises and accepted entries of all groups on a node.

From the rest of the server, this package imports only `values` and `file_system`.
"""

from ostraka_server.replica.disk.log.acceptor import AcceptorLog, RecoveredGroup
from ostraka_server.replica.disk.log.errors import (
    Damage,
    EntryDamaged,
    EntryLost,
    LogCorrupt,
    LogError,
    LogFailed,
    LogMissing,
    LogRefused,
)
from ostraka_server.replica.disk.log.files import LogDirectory, PosixDirectory
from ostraka_server.replica.disk.log.format import MAX_GROUPS
from ostraka_server.replica.disk.log.index import RetainedEntries
from ostraka_server.replica.disk.log.reader import FaultySlot
from ostraka_server.replica.disk.log.segment import LogConfig

__all__ = [
    "MAX_GROUPS",
    "AcceptorLog",
    "Damage",
    "EntryDamaged",
    "EntryLost",
    "FaultySlot",
    "LogConfig",
    "LogCorrupt",
    "LogDirectory",
    "LogError",
    "LogFailed",
    "LogMissing",
    "LogRefused",
    "PosixDirectory",
    "RecoveredGroup",
    "RetainedEntries",
]
