"""The pure, deterministic state machine of one shard. Start with `Machine`; DESIGN.md explains the design."""

from ostraka_server.rules.machine.entry import UnknownEntry
from ostraka_server.rules.machine.key_range import KEY_RANGE_RECORD, ChildShard, KeyRange, children_in
from ostraka_server.rules.machine.lease.lessor import Lessor, lock_status
from ostraka_server.rules.machine.lease.locks import Contender, Lock, LockChange, LockChangeKind, Locks
from ostraka_server.rules.machine.machine import Machine
from ostraka_server.rules.machine.mvcc.budget import ScanBudget
from ostraka_server.rules.machine.mvcc.cache import Caches, RowCache
from ostraka_server.rules.machine.mvcc.change_scan import ChangeScan
from ostraka_server.rules.machine.mvcc.changed_keys import ChangedKeys
from ostraka_server.rules.machine.mvcc.changes import ChangePage, ChangeQuery, KeyChange, change_bytes, page_of
from ostraka_server.rules.machine.mvcc.deleting import DELETE_BYTES_MAX, DELETE_PREV_BYTES_MAX
from ostraka_server.rules.machine.mvcc.range_scan import RangeScan, needs_scan, read
from ostraka_server.rules.machine.mvcc.rows import Base, Rows
from ostraka_server.rules.machine.mvcc.write_order import find_order, with_orders, write_indexes

__all__ = [
    "DELETE_BYTES_MAX",
    "DELETE_PREV_BYTES_MAX",
    "KEY_RANGE_RECORD",
    "Base",
    "Caches",
    "ChangePage",
    "ChangeQuery",
    "ChangeScan",
    "ChangedKeys",
    "ChildShard",
    "Contender",
    "KeyChange",
    "KeyRange",
    "Lessor",
    "Lock",
    "LockChange",
    "LockChangeKind",
    "Locks",
    "Machine",
    "RangeScan",
    "RowCache",
    "Rows",
    "ScanBudget",
    "UnknownEntry",
    "change_bytes",
    "children_in",
    "find_order",
    "lock_status",
    "needs_scan",
    "page_of",
    "read",
    "with_orders",
    "write_indexes",
]
