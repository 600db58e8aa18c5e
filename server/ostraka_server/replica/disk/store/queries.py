"""The SQL that reads current rows through the key index.

Every query of rows yields the columns `checksums.COLUMNS`. A key in `recent` hides the same key in `settled`.
"""

from functools import cache
from typing import Final

from ostraka_server.replica.disk.store.layout import VALUE, WITH_TAIL

TIERS: Final = ("recent", "settled")

HIDDEN: Final = 1 << 62
"""Replaces the CRC of a hidden row, which a scan then drops.

SQL does not drop these rows itself, because one step of a cursor could then have to pass any number of them.
"""

_WITH_HIDING: Final = "LEFT JOIN (SELECT key AS hiding FROM recent) ON hiding = key"


def _select(table: str, where: str, *, values: bool, marks_hidden: bool) -> str:
    """Select the rows of one table. With `marks_hidden`, a hidden row gets the CRC `HIDDEN` and no value."""
    source = table
    version_id = f"{table}.id"
    value = "x''"
    crc = "crc"
    if table == "settled" and marks_hidden:
        source += f" {_WITH_HIDING}"
        version_id = f"iif(hiding IS NULL, {version_id}, NULL)"
        crc = f"iif(hiding IS NULL, crc, {HIDDEN})"
    if values:
        source += f" LEFT JOIN (SELECT id AS found, value FROM version) AS version ON found = {version_id} {WITH_TAIL}"
        value = VALUE
    return (
        f"SELECT key, {value}, mod_revision - age, mod_revision, version, value_crc, {crc} FROM {source} WHERE {where}"
    )


_POINT_SELECTS: Final = [_select(tier, "key = :key", values=True, marks_hidden=False) for tier in TIERS]
POINT: Final = f"{' UNION ALL '.join(_POINT_SELECTS)} LIMIT 1"
"""Selects the row of the key `:key`."""


@cache
def points(keys: int) -> str:
    """Select the rows of this many keys. A key's first row is the one that `POINT` selects, and hides others.

    Pass the keys once for each tier.
    """
    where = f"key IN ({', '.join('?' * keys)})"
    return " UNION ALL ".join(_select(table, where, values=True, marks_hidden=False) for table in TIERS)


@cache
def rows(where: str, *, values: bool, descending: bool) -> str:
    """Select the rows that match `where` in key order, including hidden ones."""
    parts = (_select(table, where, values=values, marks_hidden=True) for table in TIERS)
    return f"{' UNION ALL '.join(parts)} ORDER BY 1 {'DESC' if descending else 'ASC'}"


@cache
def value_sizes(where: str) -> str:
    """Select the keys that match `where` and the lengths of their values. A hidden row precedes the current one."""
    return " UNION ALL ".join(f"SELECT key, size FROM {table} WHERE {where}" for table in reversed(TIERS))


@cache
def count(keys: str, revisions: str = "TRUE") -> str:
    """Return an expression that counts the rows which match a condition on their keys and one on their revisions."""
    total = " + ".join(f"(SELECT count(*) FROM {table} WHERE {keys} AND {revisions})" for table in TIERS)
    hides_a_match = f"EXISTS (SELECT 1 FROM settled WHERE settled.key = recent.key AND {revisions})"
    return f"{total} - (SELECT count(*) FROM recent WHERE {keys} AND {hides_a_match})"


@cache
def key_at_offset(where: str) -> str:
    """Select the key that follows the first `:keys` keys that match `where`."""
    keys = " UNION ".join(f"SELECT key FROM {table} WHERE {where}" for table in TIERS)
    return f"{keys} ORDER BY 1 LIMIT 1 OFFSET :keys"
