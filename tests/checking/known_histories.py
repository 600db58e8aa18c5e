"""Small histories that are known to be linearizable, and others that are known not to be."""

from __future__ import annotations

from ostraka.checking import Operation
from tests.checking.histories import delete, failed_put, get, put

GOOD: dict[str, list[Operation]] = {
    "nothing at all": [],
    "a key begins absent": [get(0, 1, None), delete(2, 3, False)],
    "a read of the last write": [put(0, 1, b"a", 2), get(2, 3, b"a", 2)],
    "a read concurrent with a write sees the old value": [put(0, 1, b"a"), put(2, 5, b"b"), get(3, 4, b"a")],
    "a read concurrent with a write sees the new value": [put(0, 1, b"a"), put(2, 5, b"b"), get(3, 4, b"b")],
    "either of two concurrent writes is last": [put(0, 3, b"a"), put(1, 2, b"b"), get(4, 5, b"a"), get(6, 7, b"a")],
    "times that touch overlap": [put(0, 1, b"a"), get(1, 2, None)],
    "an unknown write that is never seen": [put(0, None, b"a"), get(1, 2, None), get(3, 4, None)],
    "an unknown write that is seen late": [put(0, None, b"a"), get(1, 2, None), get(3, 4, b"a")],
    "an unknown write that undoes a later one": [put(0, None, b"a"), put(1, 2, b"b"), get(3, 4, b"b"), get(5, 6, b"a")],
    "an unread unknown write is deleted": [put(0, None, b"a"), delete(1, 2, True, 3), get(3, 4, None)],
    "an unknown delete takes effect late": [put(0, 1, b"a"), delete(2, None), get(3, 4, b"a"), get(5, 6, None)],
    "an unknown delete that is needed later than it could have been": [
        put(0, 1, b"a", 3),
        delete(2, None),
        put(3, None, b"a"),
        get(4, 5, b"a", 5),
        put(6, 7, b"a", 6),
        get(8, 9, None),
    ],
    "a failed write is not visible": [failed_put(0, 1, b"a"), get(2, 3, None)],
    "the same value twice": [put(0, 1, b"a", 2), put(2, 3, b"a", 3), get(4, 5, b"a", 3)],
    "an unreported revision fits a gap": [put(0, 1, b"a", 2), put(2, 3, b"b"), put(4, 5, b"c", 4)],
    "revisions order concurrent writes": [put(0, 5, b"a", 3), put(1, 4, b"b", 2), get(6, 7, b"a", 3)],
    "a delete that does not report existence": [delete(0, 1), put(2, 3, b"a"), delete(4, 5), get(6, 7, None)],
    "an empty value is not absence": [put(0, 1, b"", 2), get(2, 3, b"", 2)],
}
BAD: dict[str, list[Operation]] = {
    "stale read": [put(0, 1, b"a"), put(2, 3, b"b"), get(4, 5, b"a")],
    "lost update": [put(0, 1, b"a"), put(2, 3, b"b"), get(4, 5, b"b"), get(6, 7, b"a")],
    "a write that vanished": [put(0, 1, b"a"), get(2, 3, None)],
    "read from the future": [get(0, 1, b"a"), put(2, 3, b"a")],
    "read from the future of an unknown write": [get(0, 1, b"a"), put(2, None, b"a")],
    "a value that nobody wrote": [put(0, 1, b"a"), get(2, 3, b"z")],
    "non-monotonic reads": [put(0, 1, b"a"), put(2, 9, b"b"), get(3, 4, b"b"), get(5, 6, b"a")],
    "readers that disagree": [put(0, 9, b"a"), put(0, 9, b"b"), get(10, 11, b"a"), get(12, 13, b"b")],
    "a failed write that becomes visible": [failed_put(0, 1, b"a"), get(2, 3, b"a")],
    "an unknown write seen, then unseen": [put(0, None, b"a"), get(1, 2, b"a"), get(3, 4, None)],
    "an unknown write that happens twice": [
        put(0, None, b"a"),
        put(1, 2, b"b"),
        get(3, 4, b"a"),
        put(5, 6, b"c"),
        get(7, 8, b"a"),
    ],
    "an unknown delete that happens twice": [
        put(0, 1, b"a"),
        delete(2, None),
        get(3, 4, None),
        put(5, 6, b"b"),
        get(7, 8, None),
    ],
    "a deleted value is back": [put(0, 1, b"a"), delete(2, 3, True), get(4, 5, b"a")],
    "a delete misses an existing key": [put(0, 1, b"a"), delete(2, 3, False)],
    "a delete finds an absent key": [put(0, 1, b"a"), delete(2, 3, True), delete(4, 5, True)],
    "a decreasing revision": [put(0, 1, b"a", 3), put(2, 3, b"b", 2)],
    "a revision used twice": [put(0, 1, b"a", 2), put(2, 3, b"b", 2)],
    "a delete's revision that does not increase": [put(0, 1, b"a", 2), delete(2, 3, True, 2)],
    "a read names another change": [put(0, 1, b"a", 2), put(2, 3, b"a", 3), get(4, 5, b"a", 2)],
    "reads disagree on a revision": [put(0, 1, b"a"), get(2, 3, b"a", 2), get(4, 5, b"a", 3)],
    "no room between revisions": [put(0, 1, b"a", 2), put(2, 3, b"b"), put(4, 5, b"c", 3)],
    "a read contradicts the revisions of concurrent writes": [
        put(0, 5, b"a", 3),
        put(1, 4, b"b", 2),
        get(6, 7, b"b", 2),
    ],
}
