"""Builds the tables of `ostraka top` from a node's samples, and adds up the tables of several nodes."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from heapq import heappush, heappushpop, nlargest
from typing import Final, NamedTuple

from ostraka._shared.top import TABLES
from ostraka.v1.top_pb2 import TopRates, TopRequest, TopResponse, TopRow
from ostraka_server.activity.records import Outcome, printable
from ostraka_server.activity.sampler import WINDOW_S, Sample
from ostraka_server.activity.work import ROWS_PER_REQUEST
from ostraka_server.machine.mvcc.stepwise import Steps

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

RATES: Final = tuple(field.name for field in TopRates.DESCRIPTOR.fields)
"""The names of the rates, in the order of `TopRequest.Order`."""

_LOAD: Final = RATES.index("load")


class _Entry(NamedTuple):
    """A sample with its names in each table, and its contribution to each of `RATES`."""

    users: Sequence[bytes]
    hosts: Sequence[bytes]
    addresses: Sequence[bytes]
    prefixes: Sequence[bytes]
    keys: Sequence[bytes]
    rates: tuple[float, ...]

    @property
    def load(self) -> float:
        return self.rates[_LOAD]


class _Candidate(NamedTuple):
    """A row that competes for a place in a table. A greater candidate ranks higher."""

    order: tuple[float, float]
    """The rate by which the request sorts, and then the load."""
    negated_index: int
    """Of two rows with equal rates, the earlier one ranks higher."""
    name: bytes


class _Step:
    """Counts the work of a ranking since its last pause."""

    def __init__(self) -> None:
        self._names = 0

    def count_and_check(self, names: int) -> bool:
        """Count some visited names, and return whether the caller must pause. The next step then begins."""
        self._names += names
        if self._names < STEP_NAMES:
            return False
        self._names = 0
        return True


def rank(samples: Iterable[Sample], request: TopRequest) -> Steps[TopResponse]:
    """Return the tables of one node, as of the first step. The filters of the request do not apply to the total."""
    # This matches up to `depth` segments of a key, each of which ends with "/" or ":".
    segments = re.compile(rb"(?:[/:]*[^/:]+[/:]){0,%d}" % min(request.depth or 1, DEPTH_MAX))
    user = request.user if request.HasField("user") else None
    address = request.address
    prefix = request.prefix

    def prefix_of(key: bytes) -> bytes:
        found = segments.match(key, len(prefix))
        return key[: found.end()] if found else prefix

    step = _Step()
    all_rates = []
    entries = []
    for sample in tuple(samples):  # The sampler adds and removes samples during the pauses.
        rates = _rates_of(sample)
        all_rates.append(rates)

        host, _, _ = sample.address.rpartition(":")
        keys = [key for key in sample.keys if key.startswith(prefix)]
        matches_client = user in (None, sample.user) and address in ("", host, sample.address)
        if matches_client and (keys or not prefix):
            entry = _Entry(
                users=[sample.user.encode()],
                hosts=[host.encode()],
                addresses=[sample.address.encode()],
                prefixes=list(dict.fromkeys(map(prefix_of, keys))),
                keys=keys,
                rates=rates,
            )
            entries.append(entry)
        if step.count_and_check(len(TABLES) + 2 * len(sample.keys)):  # Each key also has a prefix.
            yield

    response = TopResponse(window_ms=round(1000 * WINDOW_S), total=_sum(all_rates))
    for table in TABLES:
        rows = yield from _top_rows(entries, table, request, step)
        getattr(response, table).extend(rows)
    return response


def merge(responses: Sequence[TopResponse], request: TopRequest) -> TopResponse:
    """Add up the tables of several nodes."""
    total = _sum(_values(response.total) for response in responses)
    merged = TopResponse(window_ms=round(1000 * WINDOW_S), total=total)
    order = _sort_key(request)
    for table in TABLES:
        by_name = defaultdict[str, list[TopRow]](list)
        for response in responses:
            for row in getattr(response, table):
                by_name[row.name].append(row)

        rows = []
        for name, parts in by_name.items():
            details = {field: _heaviest_value(parts, field) for field in ("user", "address", "prefix", "key")}
            rows.append(TopRow(name=name, rates=_sum(_values(part.rates) for part in parts), **details))
        getattr(merged, table).extend(nlargest(row_limit(request), rows, key=lambda row: order(_values(row.rates))))
    return merged


def row_limit(request: TopRequest) -> int:
    """Return the number of rows of each table."""
    return min(request.limit or ROWS_DEFAULT, ROWS_MAX)


def _heaviest_value(rows: Iterable[TopRow], field: str) -> str:
    """Return the value of a field, such as the busiest key, that has the most load in the rows of several nodes."""
    loads = defaultdict[str, float](float)
    for row in rows:
        loads[getattr(row, field)] += row.rates.load
    return max(loads, key=loads.__getitem__)


def _rates_of(sample: Sample) -> tuple[float, ...]:
    """Return a sample's contribution to each of `RATES`."""
    requests = sample.weight / WINDOW_S
    size = requests * sample.size_bytes
    load = requests + size / REQUEST_BYTES + requests * sample.work_rows / ROWS_PER_REQUEST
    errors = requests if sample.outcome is Outcome.ERROR else 0.0
    throttled = requests if sample.outcome is Outcome.THROTTLED else 0.0
    conflicts = requests if sample.outcome is Outcome.CONFLICT else 0.0
    return load, requests, size, errors, throttled, conflicts


def _values(rates: TopRates) -> tuple[float, ...]:
    return tuple(getattr(rates, name) for name in RATES)


def _sum(rates: Iterable[tuple[float, ...]]) -> TopRates:
    return TopRates(**dict(zip(RATES, _column_sums(rates), strict=False)))


def _column_sums(rates: Iterable[tuple[float, ...]]) -> list[float]:
    """Add up each rate separately. The result is empty if there is nothing to add."""
    return [sum(column) for column in zip(*rates, strict=True)]


def _sort_key(request: TopRequest) -> Callable[[Sequence[float]], tuple[float, float]]:
    """Return the sort key for the values of `RATES`. The load breaks ties."""
    index = request.order if 0 <= request.order < len(RATES) else _LOAD
    return lambda rates: (rates[index], rates[_LOAD])


def _top_rows(entries: Sequence[_Entry], table: str, request: TopRequest, step: _Step) -> Steps[list[TopRow]]:
    """Group the entries by their names in a table, and return the rows that rank highest, in order."""
    groups = defaultdict[bytes, list[_Entry]](list)
    for entry in entries:
        names = getattr(entry, table)
        for name in names:
            groups[name].append(entry)
        if step.count_and_check(len(names)):
            yield

    # The heap has the best rows so far. Once it is full, each further row displaces the lowest one or is dropped.
    order = _sort_key(request)
    limit = row_limit(request)
    best: list[_Candidate] = []
    for index, (name, group) in enumerate(groups.items()):
        totals = group[0].rates if len(group) == 1 else _column_sums(entry.rates for entry in group)
        candidate = _Candidate(order(totals), -index, name)
        if index < limit:
            heappush(best, candidate)
        else:
            heappushpop(best, candidate)
        if step.count_and_check(len(group)):
            yield

    rows = []
    for candidate in sorted(best, reverse=True):
        group = groups[candidate.name]
        row = TopRow(name=printable(candidate.name), rates=_sum(entry.rates for entry in group))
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
        load = entry.load
        for name in names:
            loads[name] += load
        if step.count_and_check(len(names)):
            yield
    return printable(max(loads, key=loads.__getitem__, default=b""))
