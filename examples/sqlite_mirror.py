"""Keep a copy of the keys with one prefix in SQLite, so that you can query them with SQL.

Start a cluster with `make run`, or set OSTRAKA_ENDPOINTS to "host:port,..." to use another one. The program runs until
you stop it:

    python examples/sqlite_mirror.py accounts/ copy.db
    ostraka put accounts/ada 25
    python -m sqlite3 copy.db "SELECT sum(CAST(value AS INTEGER)) FROM keys"

Each SQL transaction applies whole transactions of the cluster, and stores the watch's position. Every query therefore
sees a snapshot, and the program continues after a crash without losing or repeating a change.
"""

import os
import sqlite3
import sys
from contextlib import closing, suppress

from ostraka import Client, Compacted, Position

ENDPOINTS = os.environ.get("OSTRAKA_ENDPOINTS", "127.0.0.1:7401").split(",")
SCHEMA = """
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    CREATE TABLE IF NOT EXISTS keys (key BLOB PRIMARY KEY, value BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS progress (prefix TEXT PRIMARY KEY, position TEXT NOT NULL);
"""


def load(client: Client, prefix: str, db: sqlite3.Connection) -> None:
    """Replace the copy with a snapshot. Queries see the old copy until the new one is complete."""
    print("loading all keys", flush=True)
    scan = client.range(prefix=prefix)
    with db:
        db.execute("DELETE FROM keys")
        db.execute("DELETE FROM progress")
        db.executemany("INSERT INTO keys VALUES (?, ?)", ((kv.key, kv.value) for kv in scan))
        db.execute("INSERT INTO progress VALUES (?, ?)", (prefix, str(scan.position)))


def follow(client: Client, prefix: str, db: sqlite3.Connection, position: Position) -> None:
    """Apply the changes after a position, one transaction at a time."""
    with client.watch(prefix=prefix, after=position) as watch:
        print("following changes", flush=True)
        while True:
            # After a timeout there are no events, but saving the position keeps it within the cluster's history.
            events = watch.poll_revision(timeout=10)
            with db:
                for event in events:
                    if event.kind == "put":
                        db.execute("REPLACE INTO keys VALUES (?, ?)", (event.key, event.value))
                    else:
                        db.execute("DELETE FROM keys WHERE key = ?", (event.key,))
                db.execute("UPDATE progress SET position = ?", (str(watch.position),))


def mirror(client: Client, prefix: str, db: sqlite3.Connection) -> None:
    """Continue from the saved position. Load all keys if there is none, or if the changes after it are gone."""
    db.executescript(SCHEMA)
    while True:
        saved = db.execute("SELECT position FROM progress WHERE prefix = ?", (prefix,)).fetchone()
        if saved:
            with suppress(Compacted):
                follow(client, prefix, db, Position.parse(saved[0]))
        with suppress(Compacted):  # A compaction can also overtake a long scan.
            load(client, prefix, db)


if len(sys.argv) != 3:
    sys.exit("usage: sqlite_mirror.py PREFIX DATABASE")
with Client(ENDPOINTS) as client, closing(sqlite3.connect(sys.argv[2])) as db, suppress(KeyboardInterrupt):
    mirror(client, sys.argv[1], db)
