"""Writes the key index, which maps each key to its metadata and to the id of its row in the table `version`.

The index has two *tiers*: the small table `recent`, and the table `settled`, which is the *main* tier.

Rule 1: A key's row in `recent` hides its row in `settled`. A merge moves rows between them, and changes no result.
Rule 2: A delete removes the key from both tiers. There are no tombstones, so a scan never has to skip deleted keys.
Rule 3: The ledger's totals cover exactly the rows that are not hidden.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import compress
from math import ceil, isqrt
from typing import Any, Final, NamedTuple

import apsw

from ostraka_server.base.values import KEY, Bounds, Row
from ostraka_server.replica.disk.store.errors import DamagedStore
from ostraka_server.replica.disk.store.layout import (
    INDEX_WEIGHT,
    KEY_MODULUS,
    KEY_WORD_BYTES,
    Ledger,
    Thresholds,
    index_weights,
    key_sum,
)
from ostraka_server.replica.disk.store.statements import insert, key_in_range, parts, placeholders, select_columns

COLUMNS: Final = "key, mod_revision, age, version, value_crc, crc, id, size"

ROW_BYTES: Final = 32
"""The approximate size of a row of the index, apart from its key."""

_PAGE_FILL: Final = 2 / 3
"""The share of a page that rows fill if they are inserted in random order."""

_LEADING_KEYS: Final = 64
"""The number of keys at the start of a table from which the mean length of its keys is estimated."""

_SAMPLES: Final = 32
_MEAN_KEY_BYTES_QUERY: Final = f"""SELECT coalesce(avg(
    (SELECT length(key) FROM version WHERE id >= column1 * ? ORDER BY id LIMIT 1)
), 0) FROM (VALUES {", ".join(f"({number})" for number in range(_SAMPLES))})"""
"""Selects the mean length of `_SAMPLES` keys. Its parameter is the distance between their ids."""

_SUMMED_ROWS: Final = 1 << 14
"""The number of rows that one query of `summarize` covers. SQLite concatenates their keys in memory."""

type IndexEntry = tuple[int, int, int, int, int]
"""The fields of an index row that are needed to replace it: its mod revision, value CRC, id, size and weight.

This is a plain tuple for speed, because a flush creates one for each key that it replaces or deletes.
"""


class Summary(NamedTuple):
    """The totals of some rows of the index, as in the ledger."""

    keys: int = 0
    index_sum: int = 0
    key_sum: int = 0

    def plus(self, other: Summary, sign: int = 1) -> Summary:
        """Return these totals with the other rows added, or removed if `sign` is -1."""
        return Summary(
            keys=self.keys + sign * other.keys,
            index_sum=self.index_sum + sign * other.index_sum,
            key_sum=(self.key_sum + sign * other.key_sum) % KEY_MODULUS,
        )


def summary_of(ledger: Ledger) -> Summary:
    """Return the totals that the whole index should have."""
    return Summary(ledger.keys, ledger.index_sum, ledger.key_sum)


def add_to_ledger(ledger: Ledger, rows: Summary, sign: int = 1) -> None:
    """Add rows to the ledger's totals, or remove them if `sign` is -1."""
    ledger.keys, ledger.index_sum, ledger.key_sum = summary_of(ledger).plus(rows, sign)


def find(
    connection: apsw.Connection, ledger: Ledger, changes: Mapping[bytes, Row | None], store_name: str
) -> dict[bytes, IndexEntry]:
    """Return the entries that the changed keys have, if they exist. Raises DamagedStore, apsw.Error."""
    found: dict[bytes, IndexEntry] = {}
    fields = "mod_revision", "value_crc", "id", "size", INDEX_WEIGHT
    # The recent tier comes last, so that its entries replace those that they hide.
    tiers = ("settled", "recent") if ledger.recent_rows else ("settled",)
    for part in parts(sorted(changes)):
        may_be_range_delete = changes[part[0]] is None and changes[part[-1]] is None
        for tier in tiers:
            where, parameters = _covering(connection, tier, part) if may_be_range_delete else _among(part)
            source = f"{tier} WHERE {where}"
            present, *numbers = select_columns(connection, ("key",), fields, source, parameters, store_name)
            entries = zip(present, zip(*numbers, strict=True), strict=True)
            found.update(compress(entries, map(changes.__contains__, present)))
    return found


def _among(keys: Sequence[bytes]) -> tuple[str, Sequence[bytes]]:
    """Return the SQL condition for exactly these keys, and its parameters."""
    return f"key IN ({placeholders(keys)})", keys


def _covering(connection: apsw.Connection, tier: str, keys: Sequence[bytes]) -> tuple[str, Sequence[bytes]]:
    """Return a condition that selects these keys, and no more rows of a tier than there are keys.

    That is a range if possible, which SQLite reads twice as fast as a list of keys, and deletes four times as fast.
    """
    where = "key BETWEEN ? AND ?"
    bounds = min(keys), max(keys)
    surplus = connection.execute(f"SELECT 1 FROM {tier} WHERE {where} LIMIT 1 OFFSET ?", (*bounds, len(keys)))
    return _among(keys) if surplus.fetchall() else (where, bounds)


def write(
    connection: apsw.Connection,
    ledger: Ledger,
    rows: Sequence[tuple[Any, ...]],
    replaced: Mapping[bytes, IndexEntry],
    thresholds: Thresholds,
) -> None:
    """Write rows of `COLUMNS` in key order, and delete the `replaced` keys that are not among them.

    Raises apsw.Error.
    """
    written = {row[KEY] for row in rows}
    deleted = [key for key in replaced if key not in written]  # Their order is nearly that of the keys.
    has_one_tier = not ledger.recent_rows and ledger.keys < thresholds.one_tier_rows

    for part in parts(rows):
        if has_one_tier:
            insert(connection, f"INSERT OR REPLACE INTO settled ({COLUMNS})", part)
        else:
            _delete_recent(connection, ledger, [row[KEY] for row in part if row[KEY] in replaced])
            insert(connection, f"INSERT INTO recent ({COLUMNS})", part)
            ledger.recent_rows += len(part)
    for keys in parts(deleted):
        # If the main tier has all these keys, a condition that selects no more rows selects exactly them.
        are_all_settled = _delete_recent(connection, ledger, keys) == 0
        where, parameters = _covering(connection, "settled", keys) if are_all_settled else _among(keys)
        connection.execute(f"DELETE FROM settled WHERE {where}", parameters)

    # A key that is replaced stays in the sum of the keys.
    added = Summary(len(rows), index_weights(rows), key_sum(written - replaced.keys()))
    replaced_weights = sum([weight for _revision, _value_crc, _id, _size, weight in replaced.values()])
    removed = Summary(len(replaced), replaced_weights, key_sum(deleted))
    add_to_ledger(ledger, added)
    add_to_ledger(ledger, removed, sign=-1)


def _delete_recent(connection: apsw.Connection, ledger: Ledger, keys: Sequence[bytes]) -> int:
    """Delete keys from the recent tier, and return how many of them it had."""
    if not keys or not ledger.recent_rows:
        return 0
    connection.execute(f"DELETE FROM recent WHERE key IN ({placeholders(keys)})", keys)
    deleted = connection.changes()
    ledger.recent_rows -= deleted
    return deleted


def excess_rows(ledger: Ledger, flush_rows: int, thresholds: Thresholds) -> int:
    """Return the number of rows by which the recent tier is too large for flushes of `flush_rows`.

    A flush rewrites the recent tier, and a round of merges rewrites the main one. The allowed size minimizes the sum
    of both costs. The result is negative if the tier is smaller than that.
    """
    if ledger.keys < thresholds.one_tier_rows:  # A small store needs no recent tier.
        return ledger.recent_rows
    allowed_rows = isqrt(flush_rows * ledger.keys // 2)
    return ledger.recent_rows - allowed_rows


def rewritten_bytes(ledger: Ledger, rows: int, key_bytes: int, page_bytes: int) -> int:
    """Estimate the size of the pages that a flush of `rows` scattered keys rewrites. All keys have `key_bytes`."""
    tier_rows = ledger.recent_rows or ledger.keys
    tier_bytes = tier_rows * (key_bytes / max(1, ledger.keys) + ROW_BYTES) / _PAGE_FILL
    return int(min(rows * page_bytes, tier_bytes))


def merge_bytes(connection: apsw.Connection, ledger: Ledger, thresholds: Thresholds) -> int:
    """Estimate what a flush and one merge write to the WAL for the index. Raises apsw.Error.

    The flush may change every page of the recent tier, and the merge a page of the main tier for each row.
    """
    query = f"SELECT coalesce(avg(length(key)), 0) FROM (SELECT key FROM recent LIMIT {_LEADING_KEYS})"
    (mean_key_bytes,) = next(connection.execute(query))
    page_bytes = connection.pragma("page_size")
    recent_tier_bytes = ledger.recent_rows * (mean_key_bytes + ROW_BYTES) / _PAGE_FILL
    return int(recent_tier_bytes + thresholds.merge_rows * page_bytes)


def key_bytes(connection: apsw.Connection, ledger: Ledger) -> int:
    """Estimate the total size of the keys from a sample. Raises apsw.Error."""
    if not ledger.keys:
        return 0
    (mean_bytes,) = next(connection.execute(_MEAN_KEY_BYTES_QUERY, (ledger.next_id / _SAMPLES,)))
    return int(ledger.keys * mean_bytes)


def merge(connection: apsw.Connection, ledger: Ledger, start: bytes, rows_max: int) -> bytes:
    """Move up to `rows_max` recent rows from the key `start` on to the main tier. Raises apsw.Error.

    Return the key at which the next merge starts, which is b"" after the last key. Merges thus cycle through the key
    space, and each takes the part that has collected recent rows for the longest time.
    """
    query = "SELECT key FROM recent WHERE key >= ? ORDER BY key LIMIT 1 OFFSET ?"
    first_unmerged = connection.execute(query, (start, rows_max)).fetchone()
    end = b"" if first_unmerged is None else first_unmerged[KEY]

    where, parameters = _range_condition(start, end or None)
    connection.execute(f"INSERT OR REPLACE INTO settled SELECT * FROM recent WHERE {where}", parameters)
    connection.execute(f"DELETE FROM recent WHERE {where}", parameters)
    ledger.recent_rows -= connection.changes()
    return bytes(end)


def delete_range(connection: apsw.Connection, ledger: Ledger, start: bytes, end: bytes | None, store_name: str) -> None:
    """Delete the keys in `[start, end)`. Raises DamagedStore, apsw.Error."""
    add_to_ledger(ledger, summarize(connection, start, end, store_name), sign=-1)
    where, parameters = _range_condition(start, end)
    connection.execute(f"DELETE FROM settled WHERE {where}", parameters)
    connection.execute(f"DELETE FROM recent WHERE {where}", parameters)
    ledger.recent_rows -= connection.changes()


def _range_condition(start: bytes, end: bytes | None) -> tuple[str, tuple[bytes, ...]]:
    """Return the SQL condition for the keys in `[start, end)`, and its parameters."""
    if end is None:
        return "key >= ?", (start,)
    return "key >= ? AND key < ?", (start, end)


def summarize(
    connection: apsw.Connection, start: bytes, end: bytes | None, store_name: str, schema: str = "main"
) -> Summary:
    """Compute the totals of the keys in `[start, end)`, without passing single rows to Python.

    Raises DamagedStore, apsw.Error.
    """
    recent = f"{schema}.recent"
    settled = f"{schema}.settled"
    hidden = f"(SELECT key FROM {recent}) CROSS JOIN {settled} USING (key)"

    total = Summary()
    for tier in (recent, settled):
        for part in _parts_of(connection, tier, start, end, store_name):
            total = total.plus(_summarize_part(connection, tier, *part, store_name))

    # The hidden rows were summed with the main tier, so they are subtracted again.
    for part in _parts_of(connection, recent, start, end, store_name):
        total = total.plus(_summarize_part(connection, hidden, *part, store_name), sign=-1)
    return total


def _parts_of(
    connection: apsw.Connection, tier: str, start: bytes, end: bytes | None, store_name: str
) -> Iterator[Bounds]:
    """Divide a range into parts of `_SUMMED_ROWS` rows. Skipping rows is much cheaper than a subquery with a limit."""
    query = f"SELECT key FROM {tier} WHERE {key_in_range(end)} ORDER BY key LIMIT 1 OFFSET {_SUMMED_ROWS}"
    while (found := connection.execute(query, {"start": start, "end": end}).fetchone()) is not None:
        (edge,) = found
        if not isinstance(edge, bytes) or edge <= start:
            raise _invalid_rows(start, store_name)
        yield start, edge
        start = edge
    yield start, end


def _summarize_part(
    connection: apsw.Connection, source: str, start: bytes, end: bytes | None, store_name: str
) -> Summary:
    # `key_sum` needs each key to start at a word boundary, but padding every key would double the time. Neighboring
    # keys often have the same length, so the separator is chosen to pad the keys that are as long as `start`. Any
    # other key is first extended with zero bytes until that separator fits it too.
    padded = f"iif(length(key) = :length, key, key || zeroblob((:length - length(key)) & {KEY_WORD_BYTES - 1}))"
    totals = f"count(*), sum({INDEX_WEIGHT}), CAST(group_concat({padded}, :separator) AS BLOB)"
    parameters = {"start": start, "end": end, "length": len(start), "separator": bytes(-len(start) % KEY_WORD_BYTES)}
    query = f"SELECT {totals} FROM {source} WHERE {key_in_range(end)}"
    match connection.execute(query, parameters).fetchone():
        case (0, *_):
            return Summary()
        case (keys, int(weights), bytes(words)):
            return Summary(keys, weights, _sum_of_words(words))
    raise _invalid_rows(start, store_name)


def _invalid_rows(start: bytes, store_name: str) -> DamagedStore:
    return DamagedStore(store_name, f"the key index has invalid rows after the key {start!r:.80}")


def _sum_of_words(words: bytes) -> int:
    """Return `key_sum` for padded keys. Adding halves is several times faster than a division."""
    number = int.from_bytes(words, "little")
    count = ceil(len(words) / KEY_WORD_BYTES)

    # A shift by whole words does not change a number modulo `KEY_MODULUS`, so the halves can be added.
    while count > 2:
        count = (count + 1) // 2
        bits = 8 * KEY_WORD_BYTES * count
        low_half_mask = (1 << bits) - 1
        number = (number >> bits) + (number & low_half_mask)
    return number % KEY_MODULUS
