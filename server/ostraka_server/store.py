"""`python -m ostraka_server.store FILE` verifies a store that is not in use, and prints its applied slot or an
error."""

from __future__ import annotations

import argparse
import sqlite3
import sys
from pathlib import Path

from ostraka_server.disk.store.errors import DamagedStore, StoreError, named
from ostraka_server.disk.store.verification import DAMAGED, FAILED, SOUND, verify


def main() -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m ostraka_server.store",
        description="Verify the checksums of a store file that no node is using, and print its applied slot.",
    )
    parser.add_argument("file", type=Path)
    parser.add_argument("--ignore-wal", action="store_true", help="read only the file itself, and take no locks")
    arguments = parser.parse_args()
    try:
        slot = _verify(arguments.file, ignores_wal=arguments.ignore_wal)
    except DamagedStore as error:
        sys.stderr.write(f"{error.detail}\n")
        return DAMAGED
    except StoreError as error:
        sys.stderr.write(f"{error}\n")
        return FAILED
    sys.stdout.write(f"{slot}\n")
    return SOUND


def _verify(path: Path, *, ignores_wal: bool) -> int:
    try:
        connection = sqlite3.connect(f"{path.resolve().as_uri()}?mode=ro&immutable={ignores_wal:d}", uri=True)
    except sqlite3.Error as error:
        raise named(str(path), error) from error
    try:
        return verify(connection, str(path))
    finally:
        connection.close()


if __name__ == "__main__":
    sys.exit(main())
