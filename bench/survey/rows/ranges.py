"""Ranges, folders and history."""

import asyncio
from datetime import UTC, datetime
from typing import Any

from bench.survey.catalog import CONSTANT, ETCD, LINEAR, row
from bench.survey.side import VALUE, Side, take
from ostraka_server.wire import etcd_pb2 as pb

_NEWEST_FIRST = {"sort_target": "MOD", "sort_order": "DESCEND"}


def _scan(side: Side, repetitions: int, options: dict[str, Any], etcd_options: dict[str, Any] | None = None) -> None:
    """Time scans of the prefix. By default, etcd has the same options as the SDK."""
    with side.reading():
        for _ in range(repetitions):
            if side.is_etcd:
                found = side.etcd.scan(side.prefix, **(etcd_options or options))
                _ = [(each.key, each.value) for each in found.kvs]
            else:
                list(side.client.range(prefix=side.prefix, **options))


def _now(side: Side) -> object:
    return side.etcd.revision() if side.is_etcd else side.client.position()


@row(3000, LINEAR, ETCD)
def all_(side: Side, count: int) -> None:
    side.fill(side.items(count))
    _scan(side, 2, {})


@row(3000, LINEAR, ETCD)
async def all_with_asyncio(side: Side, count: int) -> None:
    await asyncio.to_thread(side.fill, side.items(count))
    if side.is_etcd:
        _scan(side, 2, {})
        return
    with side.reading():
        for _ in range(2):
            assert len([each async for each in side.aio.range(prefix=side.prefix)]) == count


@row(3000, LINEAR, ETCD)
def keys_only(side: Side, count: int) -> None:
    side.fill(side.items(count))
    _scan(side, 2, {"keys_only": True})


@row(2000, CONSTANT, ETCD)
def first_10(side: Side, count: int) -> None:
    side.fill(side.items(count))
    _scan(side, 30, {"limit": 10})


@row(2000, CONSTANT, ETCD)
def last_10(side: Side, count: int) -> None:
    side.fill(side.items(count))
    _scan(side, 10, {"limit": 10, "descending": True}, {"limit": 10, "sort_order": "DESCEND"})


@row(2000, LINEAR, ETCD)
def newest_10(side: Side, count: int) -> None:
    side.fill(side.items(count))
    _scan(side, 3, {"limit": 10, "sort_by": "mod", "descending": True}, {"limit": 10, **_NEWEST_FIRST})


@row(500, LINEAR, ETCD)
def sorted_by_revision(side: Side, count: int) -> None:
    side.fill(side.items(count))
    _scan(side, 2, {"sort_by": "mod", "descending": True}, _NEWEST_FIRST)


@row(2000, LINEAR, ETCD)
def changed_since(side: Side, count: int) -> None:
    side.fill(side.items(count))
    _scan(side, 3, {"mod_revisions": (10**9, None)}, {"min_mod_revision": 10**9})


@row(2000, CONSTANT, ETCD)
def first_after_deletes(side: Side, count: int) -> None:
    side.fill(side.items(count))
    last = side.keys(count)[-1]
    if side.is_etcd:
        side.etcd.delete_range(pb.DeleteRangeRequest(key=side.prefix, range_end=last))
    else:
        side.client.delete(side.prefix, end=last)
    _scan(side, 30, {"limit": 1})


@row(3000, LINEAR, ETCD)
def count(side: Side, keys: int) -> None:
    side.fill(side.items(keys))
    with side.reading():
        for _ in range(10):
            if side.is_etcd:
                assert side.etcd.scan(side.prefix, count_only=True).count == keys
            else:
                assert side.client.count(prefix=side.prefix) == keys


@row(2000, LINEAR, ETCD)
def old_revision(side: Side, count: int) -> None:
    side.fill(side.items(count))
    revision = _now(side)
    side.fill(side.items(count, b"new"))
    _scan(side, 1, {"revision": revision})


@row(2000, CONSTANT, ETCD)
def old_revision_of_10_keys(side: Side, other_writes: int) -> None:
    side.fill(side.items(10))
    revision = _now(side)
    side.fill([*side.items(10, b"new"), *((b"other/" + key, VALUE) for key in side.keys(other_writes))])
    _scan(side, 30, {"revision": revision})


@row(2000, CONSTANT, "a revision")
def gets_at_a_time(side: Side, later_writes: int) -> None:
    side.put(side.prefix)
    side.nodes.stopwatch.pause(0.1)
    past: dict[str, Any] = {"revision": side.client.position()} if side.is_baseline else {"at": datetime.now(UTC)}
    side.fill(side.items(later_writes))
    with side.reading():
        for _ in range(100):
            side.client.get(side.prefix, **past)


def _list(side: Side, entries: int) -> None:
    """Time a list of one level. etcd has no folders, so its client reads all keys and shortens them."""
    with side.reading():
        if side.is_etcd:
            length = len(side.keys(1)[0])
            assert len({each.key[:length] for each in side.etcd.scan(side.prefix, keys_only=True).kvs}) == entries
        else:
            assert len(list(side.client.ls(side.prefix))) == entries


@row(100, LINEAR, ETCD)
def ls_folders(side: Side, count: int) -> None:
    side.fill([(b"%b/%d" % (folder, number), VALUE) for folder in side.keys(count) for number in range(5)])
    _list(side, count)


@row(2000, LINEAR, ETCD)
def ls_keys(side: Side, count: int) -> None:
    side.fill(side.items(count))
    _list(side, count)


@row(50, LINEAR, ETCD)
def history(side: Side, versions: int) -> None:
    """etcd replays a watch."""
    first = side.etcd.revision() + 1 if side.is_etcd else 0
    for _ in range(versions):
        side.put(side.prefix)
    with side.reading():
        if side.is_etcd:
            take(side.etcd_watches([side.prefix], start_revision=first).events, versions)
        else:
            take(side.client.history(side.prefix), versions)


@row(3000, CONSTANT)
def history_of_a_quiet_key(side: Side, other_writes: int) -> None:
    for version in range(3):
        side.put(side.prefix)
        side.fill(side.items(other_writes // 3, folder=b"%d" % version))
    with side.reading():
        for _ in range(10):
            assert len(list(side.client.history(side.prefix))) == 3
