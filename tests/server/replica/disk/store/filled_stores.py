"""A store that has rows, for the tests of damage and upkeep."""

from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import EMPTY_STATE, Delta, Row
from ostraka_server.replica.disk.store import Owner, Store

OWNER = Owner("c", "n1", 1)


def filled(factory, level=HIGHEST):
    """Return a store with 1,000 small values in the keys before "5", and 1,000 large ones in the others."""
    store, keys = Store.open(factory, OWNER), [b"%04d" % number for number in range(4000, 6000)]
    rows = {key: Row(key, bytes(100 if key < b"5" else 400), 2, 2, 1) for key in keys}
    store.write(Delta(rows, (), {}, EMPTY_STATE._replace(applied_slot=1, revision=2, level=level)))
    return store
