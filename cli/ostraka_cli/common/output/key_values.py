"""Formats keys, values and their metadata as tables and as JSON."""

from collections.abc import Iterable

from ostraka_cli.common.formats.records import TTL_FIELD, UNKNOWN_TTL, text_fields
from ostraka_cli.common.output.console import printable
from ostraka_cli.common.output.printer import Table
lazy from ostraka._protocol.values import KeyValue

COLUMNS = ("KEY", "VALUE", "VERSION", "MOD REVISION", "CREATE REVISION")


def document(kv: KeyValue, *, keys_only: bool = False, expires: bool = False) -> dict[str, object]:
    """Return the JSON of a key, its value and its metadata. `expires` keeps `load` from making the key permanent."""
    return {
        **(text_fields(key=kv.key) if keys_only else text_fields(key=kv.key, value=kv.value)),
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        **({TTL_FIELD: UNKNOWN_TTL} if expires and not keys_only else {}),
    }


def key_table(kvs: Iterable[KeyValue]) -> Table:
    """Return a table with one row per key."""
    rows = ((printable(kv.key), printable(kv.value), kv.version, kv.mod_revision, kv.create_revision) for kv in kvs)
    return Table(COLUMNS, rows)
