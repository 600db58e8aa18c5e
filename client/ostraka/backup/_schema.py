"""The tables, views and checksums of a backup file. `docs/reference/backup-format.md` specifies them."""

import sqlite3
import struct
from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import Any, Final

from ostraka._protocol import row_hash
from ostraka._protocol.row_hash import RowFields
from ostraka.backup.model import Confirmation, Cut

APPLICATION_ID: Final = int.from_bytes(b"OSTB")
INCOMPLETE_APPLICATION_ID: Final = int.from_bytes(b"OSTi")
"""Marks a file until its first cut is durable."""
FORMAT: Final = 1
"""The version of the format, which is stored as the database's `user_version`."""

ROW_COLUMNS: Final = "key, value, create_revision, mod_revision, version, lease"
STORED_COLUMNS: Final = f"{ROW_COLUMNS}, key_is_text, value_is_text, cut"
"""The columns of `kv`. The table `history` also has `until_cut`."""

# Leases and settings are hashed as rows. These expressions select them in the order of the `ROW_COLUMNS`.
LEASE_AS_ROW: Final = "x'', CAST(owner AS BLOB), ttl_ms, coalesce(expires_ms, 0), of_key, lease"
SETTING_AS_ROW: Final = "key, value, 0, 0, 0, NULL"

_ROW: Final = {
    "key": bytes,
    "value": bytes,
    "create_revision": int,
    "mod_revision": int,
    "version": int,
    "lease": str,  # SQLite has no unsigned 64-bit integers.
    "key_is_text": int,
    "value_is_text": int,
    "cut": int,
}
_TABLES: Final[dict[str, dict[str, Any]]] = {
    "meta": {"name": str, "value": str},
    "cuts": {
        "cut": int,
        "time": str,
        "time_ms": int,
        "consistent": int,
        "keys": int,
        "size_bytes": int,
        "leases": int,
        "changes": int,
        "row_hash": str,
        "lease_hash": str,
        "settings_hash": str,
        "checksum": str,
    },
    "shards": {"cut": int, "start_key": bytes, "revision": int, "generation": int, "token_base": int},
    "missing_ranges": {"cut": int, "start_key": bytes, "end_key": bytes},
    "kv": _ROW,
    "history": _ROW | {"until_cut": int},
    "lease_versions": {
        "lease": str,
        "ttl_ms": int,
        "expires_ms": int,
        "of_key": int,
        "owner": str,
        "cut": int,
        "until_cut": int,
    },
    "setting_versions": {"key": bytes, "value": bytes, "cut": int, "until_cut": int},
}
_PRIMARY_KEYS: Final = {"meta": "name", "cuts": "cut"}
_NULLABLE: Final = {"lease", "expires_ms", "until_cut"}
_UNIQUE_INDEXES: Final = {
    "shards": ["cut", "start_key"],
    "missing_ranges": ["cut", "start_key"],
    "kv": ["key"],
    "history": ["key", "cut", "until_cut"],
    "lease_versions": ["until_cut", "lease"],
    "setting_versions": ["until_cut", "key"],
}

CREATE_CONFIRMATIONS: Final = """CREATE TABLE IF NOT EXISTS {database}.confirmations (
  cut INTEGER PRIMARY KEY, confirmed INTEGER NOT NULL, reason TEXT NOT NULL, dissent TEXT NOT NULL,
  checksum TEXT NOT NULL)"""
"""The table is optional, because the files of release 0.3 lack it."""

_TEXT_KEY: Final = "CASE WHEN key_is_text THEN CAST(key AS TEXT) ELSE key END"
_TEXT_ROW: Final = f"""{_TEXT_KEY} AS key,
  CASE WHEN value_is_text THEN CAST(value AS TEXT) ELSE value END AS value,
  create_revision, mod_revision, version, lease"""
_VIEWS: Final = {
    "kv_text": f"SELECT {_TEXT_ROW}, cut FROM kv",
    "versions": f"""SELECT {_TEXT_ROW}, cut, NULL AS until_cut FROM kv
UNION ALL SELECT {_TEXT_ROW}, cut, until_cut FROM history""",
    "changes": f"""SELECT cut, 'put' AS kind, key, value FROM versions WHERE cut > 1
UNION ALL SELECT until_cut, 'delete', {_TEXT_KEY}, NULL FROM history AS old
WHERE NOT EXISTS (SELECT 1 FROM history WHERE key = old.key AND cut = old.until_cut)
  AND NOT EXISTS (SELECT 1 FROM kv WHERE key = old.key AND cut = old.until_cut)""",
    "leases": """SELECT lease, ttl_ms,
  coalesce(expires_ms - (SELECT time_ms FROM cuts ORDER BY cut DESC LIMIT 1), ttl_ms) AS remaining_ms, of_key, owner
FROM lease_versions WHERE until_cut IS NULL""",
    "settings": "SELECT CAST(key AS TEXT) AS key, value FROM setting_versions WHERE until_cut IS NULL",
}


def create_tables(connection: sqlite3.Connection) -> None:
    """Create the schema in an empty database, and mark the database as an incomplete backup."""
    from sqlite_utils import Database  # Deferred because the import is slow, and readers do not need it.

    connection.execute(f"PRAGMA application_id = {INCOMPLETE_APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version = {FORMAT}")
    database = Database(connection, recursive_triggers=False, execute_plugins=False)
    for name, columns in _TABLES.items():
        table = database.create_table(name, columns, pk=_PRIMARY_KEYS.get(name), not_null=set(columns) - _NULLABLE)
        if name in _UNIQUE_INDEXES:
            table.create_index(_UNIQUE_INDEXES[name], f"{name}_index", unique=True)
    database.execute("CREATE INDEX kv_lease_index ON kv (lease) WHERE lease IS NOT NULL")
    database.table("lease_versions").create_index(["lease", "cut"], "lease_versions_lease_index", unique=True)
    connection.execute(CREATE_CONFIRMATIONS.format(database="main"))
    for name, select in _VIEWS.items():
        database.create_view(name, select)


def is_text(data: bytes) -> bool:
    """Return whether SQL tools can treat `data` as text, which requires valid UTF-8 without NUL."""
    if not data.isascii():
        try:
            data.decode()
        except UnicodeDecodeError:
            return False
    return 0 not in data


def row_fields(stored: Iterable[Any]) -> list[RowFields]:
    """Convert rows that have the `ROW_COLUMNS` to the form in which they are hashed."""
    return [
        (key, value, created, modified, version, int(lease) if lease else 0)
        for key, value, created, modified, version, lease in stored
    ]


def hash_text(value: int) -> str:
    """Return a row hash as it is stored in the table `cuts`."""
    return row_hash.encode(value).hex()


def meta_checksum(meta: Mapping[str, str]) -> str:
    """Return the checksum of the table `meta`, which starts the chain of the cuts' checksums."""
    return _checksum(text.encode() for pair in sorted(meta.items()) for text in pair)


def cut_checksum(previous: str, cut: Cut) -> str:
    """Return the checksum of everything that describes `cut`, and of the `previous` checksum."""
    fields: list[bytes | int] = [bytes.fromhex(previous), cut.number, cut.time_ms, cut.consistent]
    fields += [cut.keys, cut.size_bytes, cut.leases, cut.changes]
    fields += map(row_hash.encode, (cut.row_hash, cut.lease_hash, cut.settings_hash))
    for records in (cut.shards, cut.missing):
        fields.append(len(records))
        for record in records:
            fields += record
    return _checksum(fields)


def confirmation_checksum(of_cut: str, confirmation: Confirmation) -> str:
    """Return the checksum that ties a confirmation to the cut whose checksum is `of_cut`."""
    is_confirmed, reason, dissent = confirmation
    return _checksum([bytes.fromhex(of_cut), is_confirmed, reason.encode(), dissent.encode()])


def _checksum(fields: Iterable[bytes | int]) -> str:
    """Return the SHA-256 digest of numbers, and of byte strings that are each preceded by their length."""
    encode_number = struct.Struct("<Q").pack
    digest = sha256()
    for field in fields:
        if isinstance(field, bytes):
            digest.update(encode_number(len(field)) + field)
        else:
            digest.update(encode_number(field))
    return digest.hexdigest()
