"""Builds the tables of `ostraka top` from a node's samples, and adds up the tables of several nodes."""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from heapq import heappush, heappushpop, nlargest
from typing import Final, NamedTuple

from ostraka._protocol.top import TABLES
from ostraka.v1.top_pb2 import TopRates, TopRequest, TopResponse, TopRow
from ostraka_server.routing.activity.records import Outcome, printable
from ostraka_server.routing.activity.sampler import WINDOW_S, Sample
from ostraka_server.routing.activity.work import ROWS_PER_REQUEST
from ostraka_server.rules.machine.mvcc.stepwise import Steps

ROWS_DEFAULT = 10
ROWS_MAX = 100
DEPTH_MAX: Final = 16

REQUEST_BYTES: Final = 1024
"""The number of bytes that add as much to the load as one request."""

STEP_NAMES: Final = 16_384
"""The number of keys and other names that one step of a ranking visits.

A ranking needs steps, because the samples of a busy node can hold tens of thousands of keys.
The steps are large, because a busy node has long iterations, and must still respond before another node's poll ends.
"""


class _Rates(NamedTuple):
    """The fields of `TopRates`. The index of each is its number in `TopRequest.Order`."""

    load: float = 0.0
    requests: float = 0.0
    bytes: float = 0.0
    errors: float = 0.0
    throttled: float = 0.0
    conflicts: float = 0.0

    @classmethod
    def from_message(cls, message: TopRates) -> _Rates:
        return cls(*(getattr(message, name) for name in RATES))

    def to_message(self) -> TopRates:
        return TopRates(**self._asdict())


RATES: Final = _Rates._fields


class _Entry(NamedTuple):
    """A sample's names in each table, and its rates. A table's name in `TABLES` selects the field of that name."""

    users: Sequence[bytes]
    hosts: Sequence[bytes]
    addresses: Sequence[bytes]
    prefixes: Sequence[bytes]
    keys: Sequence[bytes]
    rates: _Rates


class _Candidate(NamedTuple):
    """A row that competes for a place in a table. A greater candidate ranks higher."""

    sort_key: tuple[float, float]
    negated_index: int
    """Of two rows with equal rates, the earlier one ranks higher."""
    name: bytes


class _Step:
    """Counts the work of a ranking since its last pause."""

    def __init__(self) -> None:
        self._names = 0

    def must_pause_after(self, names: int) -> bool:
        """Count some visited names, and return whether the caller must pause. The next step then begins."""
        self._names += names
        if self._names < STEP_NAMES:
            return False
        self._names = 0
        return True


def rank(samples: Iterable[Sample], request: TopRequest) -> Steps[TopResponse]:
    """Return the tables of one node, as of the first step. The filters of the request do not apply to the total."""
    depth = min(request.depth or 1, DEPTH_MAX)
    segments = _segments_pattern(depth)
    user_filter = request.user if request.HasField("user") else None
    address_filter = request.address
    prefix_filter = request.prefix

    def prefix_of(key: bytes) -> bytes:
        found = segments.match(key, len(prefix_filter))
        return key[: found.end()] if found else prefix_filter

    step = _Step()
    all_rates = []
    entries = []
    for sample in tuple(samples):  # The sampler adds and removes samples during the pauses.
        rates = _rates_of(sample)
        all_rates.append(rates)

        host, _, _ = sample.address.rpartition(":")
        keys = [key for key in sample.keys if key.startswith(prefix_filter)]
        matches_user = user_filter is None or user_filter == sample.user
        matches_address = not address_filter or address_filter in (host, sample.address)
        matches_prefix = not prefix_filter or bool(keys)
        if matches_user and matches_address and matches_prefix:
            entry = _Entry(
                users=[sample.user.encode()],
                hosts=[host.encode()],
                addresses=[sample.address.encode()],
                prefixes=list(dict.fromkeys(map(prefix_of, keys))),
                keys=keys,
                rates=rates,
            )
            entries.append(entry)
        if step.must_pause_after(len(TABLES) + 2 * len(sample.keys)):  # Each key also has a prefix.
            yield

    response = TopResponse(window_ms=round(1000 * WINDOW_S), total=_sum(all_rates).to_message())
    for table in TABLES:
        rows = yield from _top_rows(entries, table, request, step)
        getattr(response, table).extend(rows)
    return response


def merge(responses: Sequence[TopResponse], request: TopRequest) -> TopResponse:
    """Add up the tables of several nodes."""

    def sort_key(row: TopRow) -> tuple[float, float]:
        return _sort_key(_Rates.from_message(row.rates), request.order)

    total = _sum(_Rates.from_message(response.total) for response in responses)
    merged = TopResponse(window_ms=round(1000 * WINDOW_S), total=total.to_message())
    for table in TABLES:
        by_name = defaultdict[str, list[TopRow]](list)
        for response in responses:
            for row in getattr(response, table):
                by_name[row.name].append(row)

        rows = []
        for name, parts in by_name.items():
            rates = _sum(_Rates.from_message(part.rates) for part in parts)
            details = {field: _heaviest_value(parts, field) for field in ("user", "address", "prefix", "key")}
            rows.append(TopRow(name=name, rates=rates.to_message(), **details))
        top_rows = nlargest(row_limit(request), rows, key=sort_key)
        getattr(merged, table).extend(top_rows)
    return merged


def row_limit(request: TopRequest) -> int:
    """Return the number of rows of each table."""
    return min(request.limit or ROWS_DEFAULT, ROWS_MAX)


def _segments_pattern(depth: int) -> re.Pattern[bytes]:
    """Match up to `depth` segments of a key, which end with "/" or ":". A depth of 2 finds `/a/b:` in `/a/b:c/d`."""
    return re.compile(rb"(?:[/:]*[^/:]+[/:]){0,%d}" % depth)


def _heaviest_value(rows: Iterable[TopRow], field: str) -> str:
    """Return the value of a field, such as the busiest key, that has the most load in the rows of several nodes."""
    loads = defaultdict[str, float](float)
    for row in rows:
        loads[getattr(row, field)] += row.rates.load
    return max(loads, key=loads.__getitem__)


def _rates_of(sample: Sample) -> _Rates:
    requests = sample.weight / WINDOW_S
    bytes_per_s = requests * sample.size_bytes
    return _Rates(
        load=requests + bytes_per_s / REQUEST_BYTES + requests * sample.work_rows / ROWS_PER_REQUEST,
        requests=requests,
        bytes=bytes_per_s,
        errors=requests if sample.outcome is Outcome.ERROR else 0.0,
        throttled=requests if sample.outcome is Outcome.THROTTLED else 0.0,
        conflicts=requests if sample.outcome is Outcome.CONFLICT else 0.0,
    )


def _sum(rates: Iterable[_Rates]) -> _Rates:
    columns = zip(*rates, strict=True)
    return _Rates(*map(sum, columns))


def _sort_key(rates: _Rates, order: TopRequest.Order.ValueType) -> tuple[float, float]:
    """Return the rate that `order` selects, and the load, which breaks ties. An unknown order selects the load."""
    selected = rates[order] if 0 <= order < len(RATES) else rates.load
    return selected, rates.load


def _top_rows(entries: Sequence[_Entry], table: str, request: TopRequest, step: _Step) -> Steps[list[TopRow]]:
    """Group the entries by their names in a table, and return the rows that rank highest, in order."""
    groups = defaultdict[bytes, list[_Entry]](list)
    for entry in entries:
        names = getattr(entry, table)
        for name in names:
            groups[name].append(entry)
        if step.must_pause_after(len(names)):
            yield

    # The heap has the best rows so far. Once it is full, each further row displaces the lowest one or is dropped.
    order = request.order
    limit = row_limit(request)
    best: list[_Candidate] = []
    for index, (name, group) in enumerate(groups.items()):
        # The case of a single entry only saves time. A table can have thousands of such keys.
        rates = group[0].rates if len(group) == 1 else _sum(entry.rates for entry in group)
        candidate = _Candidate(_sort_key(rates, order), -index, name)
        if index < limit:
            heappush(best, candidate)
        else:
            heappushpop(best, candidate)
        if step.must_pause_after(len(group)):
            yield

    rows = []
    for candidate in sorted(best, reverse=True):
        group = groups[candidate.name]
        rates = _sum(entry.rates for entry in group)
        row = TopRow(name=printable(candidate.name), rates=rates.to_message())
        row.user = yield from _heaviest_name(group, "users", step)
        row.address = yield from _heaviest_name(group, "addresses", step)
        row.prefix = yield from _heaviest_name(group, "prefixes", step)
        row.key = yield from _heaviest_name(group, "keys", step)
        rows.append(row)
    return rows


def _heaviest_name(entries: Iterable[_Entry], table: str, step: _Step) -> Steps[str]:
    """Return the name in a table to which these entries add the most load."""
    loads = defaultdict[bytes, float](float)
    for entry in entries:
        names = getattr(entry, table)
        load = entry.rates.load
        for name in names:
            loads[name] += load
        if step.must_pause_after(len(names)):
            yield
    return printable(max(loads, key=loads.__getitem__, default=b""))
