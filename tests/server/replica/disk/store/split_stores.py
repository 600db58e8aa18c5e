"""The stores of a parent shard and its child."""

from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import Delta, MachineState, Row
from ostraka_server.replica.disk.store import MemoryFactory, Owner, Store

PARENT, CHILD = Owner("c", "n1", 2), Owner("c", "n1", 3)
KEYS = [b"a", b"c", b"c\0", b"l\xff", b"m", b"m\0", b"z", b"\xff\xff"]


def write(store, slot, keys, records=None, past=(), level=HIGHEST):
    changes = {key: Row(key, b"of " + key, 2, 2, 1) for key in keys}
    store.write(Delta(changes, past, records or {}, MachineState(slot, slot + 1, bytes(16), level)))


def keys_in(store):
    with store.scan(b"", None, values=False) as batches:
        return [row[0] for rows in batches for row in rows]


def filled(factory=None, keys=KEYS, level=HIGHEST):
    store = Store.open(factory or MemoryFactory(), PARENT)
    write(store, 5, keys, level=level)
    return store


def delete_all_outside(store, start, end, rows_max=64):
    """Delete all rows outside the range, and return the number of steps that it took."""
    steps = 1
    while store.garbage.delete_outside(start, end, rows_max):
        steps += 1
        assert steps < 50, "the deletion did not end"
    return steps
