"""The pure, deterministic state machine of one shard. Start with `Machine`; DESIGN.md explains the design."""

from ostraka_server.machine.entry import UnknownEntry
from ostraka_server.machine.key_range import Birth, Domain, births_in
from ostraka_server.machine.lease.handlers import Leasing, standing
from ostraka_server.machine.lease.locks import Change, Claim, Lock, LockChange, Locks
from ostraka_server.machine.machine import Machine
from ostraka_server.machine.mvcc.cache import Cache, Caches
from ostraka_server.machine.mvcc.deleting import DELETE_BYTES_MAX, DELETE_PREV_BYTES_MAX
from ostraka_server.machine.mvcc.range_scan import RangeScan, ScanBudget, needs_scan, read
from ostraka_server.machine.mvcc.rows import Base, Rows
from ostraka_server.machine.reach import reach
from ostraka_server.machine.results import (
    AnswerLost,
    CompactResult,
    DeleteResult,
    Done,
    NumbersResult,
    PutResult,
    RangeResult,
    Refused,
    Result,
)
from ostraka_server.machine.validation import Limits, validate

__all__ = [
    "DELETE_BYTES_MAX",
    "DELETE_PREV_BYTES_MAX",
    "AnswerLost",
    "Base",
    "Birth",
    "Cache",
    "Caches",
    "Change",
    "Claim",
    "CompactResult",
    "DeleteResult",
    "Domain",
    "Done",
    "Leasing",
    "Limits",
    "Lock",
    "LockChange",
    "Locks",
    "Machine",
    "NumbersResult",
    "PutResult",
    "RangeResult",
    "RangeScan",
    "Refused",
    "Result",
    "Rows",
    "ScanBudget",
    "UnknownEntry",
    "births_in",
    "needs_scan",
    "reach",
    "read",
    "standing",
    "validate",
]
