"""etcd's API and its JSON gateway. Both systems run the same code."""

from base64 import b64encode
from collections.abc import Callable
from contextlib import closing
from functools import partial
from http.client import HTTPConnection

from bench.survey import catalog, etcd_lines
from bench.survey.catalog import CONSTANT, ETCD, LINEAR, Setting
from bench.survey.etcd_client import end_of
from bench.survey.rows.rpcs import read_pages
from bench.survey.side import VALUE, Side, fetch, take
from ostraka_server.wire import etcd_pb2 as pb

row = partial(catalog.row, baseline=ETCD, on=Setting.ETCD_API)


def _read(side: Side, keys: int, repetitions: int, call: Callable[[], object], value: bytes = VALUE) -> None:
    side.fill(side.items(keys, value))
    with side.reading():
        for _ in range(repetitions):
            call()


@row(3000, LINEAR)
def range_(side: Side, keys: int) -> None:
    _read(side, keys, 2, lambda: side.etcd.scan(side.prefix))


@row(300, LINEAR)
def range_of_4kb_values(side: Side, keys: int) -> None:
    _read(side, keys, 2, lambda: side.etcd.scan(side.prefix), b"v" * 4000)


@row(3000, LINEAR)
def range_in_pages(side: Side, keys: int) -> None:
    request = pb.RangeRequest(key=side.prefix, range_end=end_of(side.prefix))
    _read(side, keys, 1, lambda: read_pages(side.etcd.range, request))


@row(5, LINEAR)
def small_range(side: Side, keys: int) -> None:
    _read(side, keys, 100, lambda: side.etcd.scan(side.prefix))


@row(3000, LINEAR)
def count(side: Side, keys: int) -> None:
    _read(side, keys, 10, lambda: side.etcd.scan(side.prefix, count_only=True))


@row(3000, LINEAR)
def first_key(side: Side, keys: int) -> None:
    """The response includes the number of all keys in the range."""
    _read(side, keys, 10, lambda: side.etcd.scan(side.prefix, limit=1))


@row(1000, LINEAR)
def oldest_key(side: Side, keys: int) -> None:
    _read(side, keys, 5, lambda: side.etcd.scan(side.prefix, limit=1, sort_target="CREATE", sort_order="ASCEND"))


@row(1000, CONSTANT)
def status(side: Side, keys: int) -> None:
    _read(side, keys, 50, lambda: side.etcd.status(pb.Empty()))


@row(1000, CONSTANT)
def member_list(side: Side, keys: int) -> None:
    _read(side, keys, 50, lambda: side.etcd.member_list(pb.MemberListRequest()))


@row(2000, LINEAR)
def transactions_of_puts(side: Side, keys: int) -> None:
    with side.writing():
        side.fill(side.items(keys))


@row(12, LINEAR)
def rewrite(side: Side, keys: int) -> None:
    side.fill(side.items(keys))
    with side.writing():
        for _ in range(30):
            side.etcd.rewrite(side.keys(keys))


@row(3000, LINEAR)
def delete_prefix(side: Side, keys: int) -> None:
    side.fill(side.items(keys))
    with side.writing():
        side.etcd.delete_range(pb.DeleteRangeRequest(key=side.prefix, range_end=end_of(side.prefix)))


@row(2000, LINEAR, new_cluster=True)
def compact(side: Side, keys: int) -> None:
    for _ in range(2):
        side.fill(side.items(keys))
    with side.writing():
        side.etcd.compact(pb.CompactionRequest(revision=side.etcd.revision(), physical=True))


@row(200, LINEAR)
def watch_creation(side: Side, count: int) -> None:
    with side.reading():
        side.etcd_watches(side.keys(count))


@row(2000, LINEAR)
def watch_bulk_events(side: Side, keys: int) -> None:
    stream = side.etcd_watches([side.prefix], prev_kv=True)
    with side.writing():
        side.fill(side.items(keys))
        take(stream.events, keys)


@row(2000, LINEAR)
def watch_replay(side: Side, keys: int) -> None:
    first = side.etcd.revision() + 1
    side.fill(side.items(keys))
    with side.reading():
        take(side.etcd_watches([side.prefix], start_revision=first).events, keys)


@row(100, LINEAR)
def watch_fan_out(side: Side, watchers: int) -> None:
    stream = side.etcd_watches([side.prefix] * watchers)
    with side.writing():
        for _ in range(20):
            side.put(side.prefix)
            take(stream.events, watchers)


@row(200, CONSTANT)
def watch_progress_requests(side: Side, watches: int) -> None:
    """Each request follows a put of a key that is not watched."""
    stream = side.etcd_watches(side.keys(watches))
    with side.writing():
        for _ in range(100):
            side.put(side.prefix)
            stream.request_progress()


@row(200, CONSTANT)
def puts_next_to_idle_watches(side: Side, watches: int) -> None:
    side.etcd_watches(side.keys(watches))
    stream = side.etcd_watches([side.prefix + b"hot"])
    with side.writing():
        for _ in range(200):
            side.put(side.prefix + b"hot")
            next(stream.events)


@row(200, LINEAR)
def lease_keep_alive(side: Side, count: int) -> None:
    leases = side.etcd.grant(count)
    with side.reading():
        take(side.etcd.lease_keep_alive(pb.LeaseId(ID=lease) for lease in leases), count)


@row(1000, LINEAR)
def lease_ttl_with_keys(side: Side, keys: int) -> None:
    (lease,) = side.etcd.grant()
    side.etcd.put_many(side.items(keys), lease)
    with side.reading():
        for _ in range(5):
            side.etcd.lease_time_to_live(pb.LeaseTimeToLiveRequest(ID=lease, keys=True))


@row(30, LINEAR)
async def lock_waiters(side: Side, count: int) -> None:
    await etcd_lines.pass_through(side, count, etcd_lines.LOCK)


@row(30, LINEAR)
async def election_candidates(side: Side, count: int) -> None:
    await etcd_lines.pass_through(side, count, etcd_lines.ELECTION)


def _encoded(**fields: bytes) -> dict[str, str]:
    return {name: b64encode(value).decode() for name, value in fields.items()}


@row(30, LINEAR)
def json_put_and_get(side: Side, count: int) -> None:
    with closing(HTTPConnection(side.etcd.endpoint)) as connection, side.writing():
        for key, value in side.items(count):
            fetch(connection, "/v3/kv/put", _encoded(key=key, value=value))
            fetch(connection, "/v3/kv/range", _encoded(key=key))


@row(2000, LINEAR)
def json_range(side: Side, keys: int) -> None:
    request = _encoded(key=side.prefix, range_end=end_of(side.prefix))
    _read(side, keys, 2, lambda: fetch(side.etcd.endpoint, "/v3/kv/range", request))


@row(1, CONSTANT)
def json_on_new_connections(side: Side, keys: int) -> None:
    _read(side, keys, 100, lambda: fetch(side.etcd.endpoint, "/v3/kv/range", _encoded(key=side.prefix)))


@row(12, LINEAR)
def json_transaction(side: Side, keys: int) -> None:
    puts = [{"request_put": _encoded(key=key, value=value)} for key, value in side.items(keys)]
    with closing(HTTPConnection(side.etcd.endpoint)) as connection, side.writing():
        for _ in range(30):
            fetch(connection, "/v3/kv/txn", {"success": puts})
