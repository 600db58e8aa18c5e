"""Opens the connections of a store: to a file, or to memory."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

from ostraka_server import file_system
from ostraka_server.disk.files_in_use import FilesInUse
from ostraka_server.disk.store.layout import SMALL_THRESHOLDS, Thresholds
from ostraka_server.disk.store.pinning import PinnedImage, SharedFile
from ostraka_server.disk.store.prefetching import Prefetcher
from ostraka_server.disk.store.scrubbing import verify_in_subprocess
from ostraka_server.disk.store.snapshot import SYNC_BYTES, FileImage, Image, MemoryImage, PieceSyncer, ReadableImage
from ostraka_server.disk.store.statements import PROGRESS_INSTRUCTIONS
from ostraka_server.disk.store.verification import Checks, Progress, verify_in_steps

PAGE_BYTES = 8192
"""The SQLite page size of new store files, in bytes.

A row that is longer than 25 % of a page spills into overflow pages, which are mostly empty if the row is not much
longer. It can then take almost five times its size. This is the smallest size that keeps values of 1 KiB in the B-tree,
and larger pages slow down point reads and small flushes. Existing files keep their size, so no other code assumes one.
"""

_WAL_BYTES = 64 << 20
"""The size at which SQLite's WAL is copied into the database file.

The copy syncs both files, which delays the Paxos log's syncs on the same disk, so it should be rare. A page that
changed several times is copied only once.
"""

# The layout of SQLite's WAL file.
_WAL_HEADER_BYTES = 32
_WAL_PAGE_SIZE = slice(8, 12)
_WAL_SALT = slice(16, 24)
_FRAME_HEADER_BYTES = 24
_FRAME_SALT = slice(8, 16)


class StoreConnections(NamedTuple):
    """The two connections of a store.

    1. `writer` may be used by any thread, but by only one at a time. Only it writes and runs WAL checkpoints.
    2. `reader` may be used only by the thread that opened it. It sees each commit immediately.
    3. Both are in autocommit mode, so a transaction starts only with an explicit BEGIN.
    """

    writer: sqlite3.Connection
    reader: sqlite3.Connection


class ConnectionFactory(Protocol):
    """Opens the SQLite connections of one shard's store, and manages its files and temporary copies (images).

    `name` identifies the store in error messages.
    """

    is_short_of_space: bool
    """Whether the disk is low or full. The store then truncates its WAL early, and looks harder for garbage."""

    thresholds: Thresholds

    @property
    def name(self) -> str: ...

    @property
    def size(self) -> int:
        """An upper bound on the size of a copy of the store, in bytes. Raises OSError."""

    @property
    def wal_size(self) -> int:
        """The size of the WAL file in bytes. Raises OSError."""

    @property
    def slack_allowed(self) -> int:
        """How many unused bytes the store's files may hold before they are shrunk."""

    def connect(self) -> StoreConnections:
        """Open a writer and a reader connection to the store's SQLite database. Raises sqlite3.Error."""

    def prefetcher(self) -> Prefetcher | None:
        """Return a prefetcher for the store, or None if the store is not on a disk."""

    def committed(self, writer: sqlite3.Connection) -> None:
        """Run a WAL checkpoint if the WAL has grown too long. Call this after each commit. Raises sqlite3.Error."""

    def save(self, writer: sqlite3.Connection) -> bool:
        """Sync all commits to the store's SQLite database to disk. Raises sqlite3.Error.

        Return False, instead of waiting, if an open read transaction prevents this.
        """

    def sync_wal(self) -> None:
        """Make the commits durable that a reader has kept `save` from copying. Raises OSError."""

    def shrink(self, writer: sqlite3.Connection) -> bool:
        """Copy SQLite's WAL into the database file, and truncate both files. Raises sqlite3.Error.

        Return False, instead of waiting, if an open read transaction prevents this.
        """

    def copy(self) -> Image:
        """Return a temporary copy of the store's committed content, replacing the previous copy.

        Raises sqlite3.Error, OSError.
        """

    def verify(self, checks: Checks) -> Progress:
        """Verify the content that is committed at the first step. The store may be written between the steps."""

    def pin(self) -> ReadableImage:
        """Return the store's content without copying it (`pinning.py`). Call this after `shrink`. Raises OSError."""

    def copy_into(self, target: sqlite3.Connection) -> None:
        """Copy the store's committed content page by page into the empty database `target`.

        This is about three times as fast as `copy`. Raises sqlite3.Error.
        """

    def attach(self, target: sqlite3.Connection, schema: str) -> None:
        """Let the connection `target` read the store's committed content as `schema`. Raises sqlite3.Error."""

    def clean(self) -> None:
        """Remove the temporary copies of the store that an earlier process left behind. Raises OSError."""

    def receive(self) -> Image:
        """Return an empty temporary database file in which to receive a snapshot from another node.

        It replaces the previous such file. Raises OSError.
        """

    def begin(self) -> Image:
        """Return an empty temporary database file into which this node can copy one of its own stores.

        It is a different file from the one in which `receive` stores a snapshot.
        """

    def child_file(self, name: str) -> Image:
        """Return a temporary file of the copy that precedes a split (`child_copy.py`). Its first write creates it."""

    def remove_child_files(self) -> None:
        """Remove all results of `child_file`, with the files that SQLite has added to them. Raises OSError."""

    def factory_of(self, image: Image) -> ConnectionFactory:
        """Return a factory that opens a temporary database as a store. The image has its commits after `save`."""

    def set_aside(self, suffix: str = "damaged") -> None:
        """Rename the files of the store, so that a new store can be created and they can be inspected.

        They replace any earlier files with this suffix. All connections must be closed. Raises OSError.
        """

    def remove(self) -> None:
        """Durably delete the store and its temporary copies. All connections must be closed. Raises OSError."""

    def replace(self, image: Image) -> None:
        """Durably replace the store with `image`, a synced temporary database from `receive` or `begin`.

        All connections must be closed. An interruption leaves either the old store or the new one. Raises OSError,
        sqlite3.Error.
        """


class FileFactory:
    """Opens a shard's store as a SQLite file in WAL mode, so that writes do not block another thread's reads."""

    slack_allowed = 1 << 20
    """How many unused bytes the store's files may hold before they are shrunk, which costs several syncs."""

    is_short_of_space = False
    thresholds = Thresholds()

    def __init__(self, path: Path, *, page_bytes: int = PAGE_BYTES, in_use: FilesInUse | None = None) -> None:
        """Create a factory of connections to a store's SQLite file. `page_bytes` applies only if the file is new."""
        self._path = path
        self._page_bytes = page_bytes
        self._in_use = in_use or FilesInUse()
        self._file: SharedFile | None = None
        """The descriptor that pinned images read. It stays open until the file is replaced or deleted."""
        self.name = str(path)

    @property
    def size(self) -> int:
        return _size_of(self._path) + self.wal_size

    @property
    def wal_size(self) -> int:
        return _size_of(Path(f"{self._path}-wal"))

    def connect(self) -> StoreConnections:
        writer = self._connect_writer()
        try:
            writer.execute("PRAGMA schema_version").fetchall()  # The first read creates the WAL.
            for path in self._data_files:
                self._in_use.add(path)
            return StoreConnections(writer, self._connect_reader())
        except BaseException:
            writer.close()
            raise

    @property
    def _data_files(self) -> tuple[Path, Path]:
        return self._path, Path(f"{self._path}-wal")

    def _release_files(self) -> None:
        """Prepare to delete or replace the store's files."""
        self._file = None
        for path in self._data_files:
            self._in_use.discard(path)

    def prefetcher(self) -> Prefetcher:
        return Prefetcher(self._connect_reader)

    def _connect_writer(self) -> sqlite3.Connection:
        # The statements of a flush depend on its number of rows and are rarely reused, so the cache is small.
        writer = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False, cached_statements=16)
        try:
            writer.execute("PRAGMA fullfsync = ON")  # On macOS, a plain fsync does not flush the drive's cache.
            _format_if_new(writer, self._page_bytes)
            writer.execute("PRAGMA journal_mode = WAL")
            writer.execute("PRAGMA synchronous = NORMAL")
            # SQLite ignores the failure of an automatic checkpoint, and may then report lost pages as durable.
            writer.execute("PRAGMA wal_autocheckpoint = 0")
            # Some builds of SQLite overwrite every freed page, so that deleting data would write its size to the WAL.
            writer.execute("PRAGMA secure_delete = FAST")
            # A statement that writes many rows journals the pages that it changes, by default in a temporary file.
            writer.execute("PRAGMA temp_store = MEMORY")
        except BaseException:
            writer.close()
            raise
        return writer

    def committed(self, writer: sqlite3.Connection) -> None:
        if self.is_short_of_space and self.wal_size > self.slack_allowed:
            self.shrink(writer)
            return

        try:
            is_long = self._wal_is_long()
        except (FileNotFoundError, PermissionError):
            is_long = True  # SQLite still has the file open, and the node must keep running until a backup is taken.
        if is_long:
            self.save(writer)

    def _wal_is_long(self) -> bool:
        """Return whether the WAL holds at least `_WAL_BYTES`.

        SQLite reuses the file without truncating it, so a frame counts only if it has the header's salt
        (sqlite.org/fileformat2.html, section 4.1). The WAL index holds the length directly, but opening and closing
        that file would release SQLite's POSIX locks on it. The WAL file has no such locks.
        """
        with open(f"{self._path}-wal", "rb", buffering=0) as wal:
            header = wal.read(_WAL_HEADER_BYTES)
            page_bytes = int.from_bytes(header[_WAL_PAGE_SIZE], "big")
            if not page_bytes:  # The WAL was truncated, and nothing has been written since.
                return False

            earlier_frames = (_WAL_BYTES - 1) // page_bytes
            wal.seek(_WAL_HEADER_BYTES + earlier_frames * (_FRAME_HEADER_BYTES + page_bytes))
            frame = wal.read(_FRAME_HEADER_BYTES)
        return len(frame) == _FRAME_HEADER_BYTES and frame[_FRAME_SALT] == header[_WAL_SALT]

    def save(self, writer: sqlite3.Connection) -> bool:
        # A passive checkpoint copies the frames that no reader blocks, and syncs the file if it copied all frames.
        busy, frames, copied = writer.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        return not busy and bool(frames == copied)

    def sync_wal(self) -> None:
        # A deleted file cannot be made durable, and stopping the node would lose its contents. `health` reports it.
        with suppress(FileNotFoundError), open(f"{self._path}-wal", "r+b", buffering=0) as wal:
            file_system.sync(wal.fileno())
            self._sync_directory()

    def shrink(self, writer: sqlite3.Connection) -> bool:
        (timeout_ms,) = writer.execute("PRAGMA busy_timeout").fetchone()
        writer.execute("PRAGMA busy_timeout = 0")
        try:
            busy, _, _ = writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        finally:
            writer.execute(f"PRAGMA busy_timeout = {timeout_ms}")
        return not busy

    def copy(self) -> FileImage:
        image = self._empty_image("copy")
        with closing(self._connect_reader()) as connection:
            connection.set_progress_handler(PieceSyncer(image).sync_if_due, PROGRESS_INSTRUCTIONS)
            connection.execute("VACUUM INTO ?", (str(image.path),))
        return image

    def verify(self, checks: Checks) -> Progress:
        return verify_in_subprocess(self._path, checks)

    def pin(self) -> PinnedImage:
        if self._file is None:
            self._file = SharedFile(self._path)
        try:
            return PinnedImage(self._file, self._connect_reader(check_same_thread=False))
        except sqlite3.Error as error:
            raise OSError(f"{self._path} cannot be read: {error}") from error

    def copy_into(self, target: sqlite3.Connection) -> None:
        target.execute("PRAGMA synchronous = OFF")  # The caller does the final sync.
        main_database, *_ = target.execute("PRAGMA database_list")
        _number, _schema, path = main_database
        target_fd = os.open(path, os.O_RDWR)
        try:
            with closing(self._connect_reader()) as connection:
                (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
                pages_per_sync = SYNC_BYTES // page_bytes
                connection.backup(target, pages=pages_per_sync, progress=lambda *_: file_system.sync(target_fd))
        finally:
            os.close(target_fd)
        target.execute("PRAGMA journal_mode = DELETE")

    def attach(self, target: sqlite3.Connection, schema: str) -> None:
        target.execute(f"ATTACH ? AS {schema}", (f"{self._path.resolve().as_uri()}?mode=ro",))

    def _connect_reader(self, *, check_same_thread: bool = True) -> sqlite3.Connection:
        uri = f"{self._path.resolve().as_uri()}?mode=ro"
        return sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=check_same_thread)

    def clean(self) -> None:
        for suffix in ("copy", "copy-journal", "received", "received-journal", "begun", "begun-journal"):
            self._sibling_path(suffix).unlink(missing_ok=True)
        self.remove_child_files()

    def receive(self) -> FileImage:
        return self._empty_image("received")

    def begin(self) -> FileImage:
        return self._empty_image("begun")

    def child_file(self, name: str) -> FileImage:
        return FileImage(self._sibling_path(f"child-{name}"))

    def remove_child_files(self) -> None:
        for path in self._path.parent.glob(self._sibling_path("child-*").name):
            path.unlink(missing_ok=True)

    def factory_of(self, image: Image) -> FileFactory:
        assert isinstance(image, FileImage)
        factory = FileFactory(image.path)
        factory.thresholds = self.thresholds
        return factory

    def _empty_image(self, suffix: str) -> FileImage:
        image = FileImage(self._sibling_path(suffix))
        image.remove()
        return image

    def set_aside(self, suffix: str = "damaged") -> None:
        kept = self._sibling_path(suffix)
        self._release_files()
        # The database goes last, because an orphaned WAL would be replayed into the next store.
        for part in ("-shm", "-wal", ""):
            Path(f"{kept}{part}").unlink(missing_ok=True)
            with suppress(FileNotFoundError):
                os.rename(f"{self._path}{part}", f"{kept}{part}")
        self._sync_directory()

    def remove(self) -> None:
        self._release_files()
        self.clean()
        for part in ("-shm", "-wal", ""):  # The database goes last, as in `set_aside`.
            Path(f"{self._path}{part}").unlink(missing_ok=True)
        self._sync_directory()

    def replace(self, image: Image) -> None:
        assert isinstance(image, FileImage)
        self._release_files()
        for leftover in ("-wal", "-shm"):  # These remain if the file is pinned, or if closing the store failed.
            Path(f"{self._path}{leftover}").unlink(missing_ok=True)
        image.path.rename(self._path)
        self._sync_directory()
        # Switching the copy to WAL mode syncs it, so do that here before the event loop opens the store.
        self._connect_writer().close()

    def _sync_directory(self) -> None:
        file_system.sync_directory(self._path.parent)

    def _sibling_path(self, suffix: str) -> Path:
        return self._path.with_name(f"{self._path.name}.{suffix}")


class MemoryFactory:
    """Opens a shard's store as an in-memory SQLite database.

    A recovery builds an empty shard's store in it (`recovery/rebuild.py`), and the simulator keeps all stores in it.

    It is for one thread only: it has no WAL, and its reader and writer are the same connection. `image` is the initial
    database from an earlier factory's `serialize`, and may be damaged. `saved` is called with the database's bytes
    whenever they must survive a power loss.
    """

    page_bytes = 4096
    """The SQLite page size of an in-memory store. It is small, so that even small tables use several pages."""

    thresholds = SMALL_THRESHOLDS
    wal_size = 0
    slack_allowed = 0
    is_short_of_space = False

    def __init__(
        self,
        image: bytes | None = None,
        *,
        name: str = "(store in memory)",
        saved: Callable[[bytes], object] = lambda image: None,
    ) -> None:
        self._image = image
        self._saved = saved
        self._connection: sqlite3.Connection | None = None
        self.name = name

    def prefetcher(self) -> None:
        return None

    def connect(self) -> StoreConnections:
        connection = sqlite3.connect(":memory:", isolation_level=None)
        if self._image:
            connection.deserialize(self._image)
        else:
            _format_if_new(connection, self.page_bytes)
        self._connection = connection
        return StoreConnections(connection, connection)

    @property
    def size(self) -> int:
        return len(self.serialize())

    def serialize(self) -> bytes:
        """Return the bytes of the open database, or the initial image if it has not been opened yet."""
        if self._connection is None:
            return self._image or b""
        return self._connection.serialize()

    def committed(self, writer: sqlite3.Connection) -> None:
        """Do nothing after a commit, because an in-memory SQLite database has no WAL to checkpoint."""

    def save(self, writer: sqlite3.Connection) -> bool:
        self._saved(writer.serialize())
        return True

    def sync_wal(self) -> None:
        """Do nothing, because an in-memory SQLite database has no WAL."""

    def shrink(self, writer: sqlite3.Connection) -> bool:
        """Return True without doing anything, because an in-memory store has no files to shrink."""
        return True

    def copy(self) -> MemoryImage:
        return MemoryImage(self.serialize(), name=self.name)

    def verify(self, checks: Checks) -> Progress:
        # A copy is verified in steps instead of in a subprocess, which keeps the simulator deterministic.
        with closing(MemoryImage(self.serialize(), name=self.name).open()) as copy:
            yield from verify_in_steps(copy, self.name, checks, step_rows=16)  # Even a small store takes several steps.

    def pin(self) -> MemoryImage:
        return self.copy()

    def copy_into(self, target: sqlite3.Connection) -> None:
        assert self._connection is not None, "the store must be open"
        self._connection.backup(target)

    def attach(self, target: sqlite3.Connection, schema: str) -> None:
        target.execute(f"ATTACH ':memory:' AS {schema}")
        target.deserialize(self.serialize(), name=schema)

    def clean(self) -> None:
        """Do nothing, because an in-memory store leaves no temporary files behind."""

    def receive(self) -> MemoryImage:
        return MemoryImage(name=f"{self.name}, received")

    def begin(self) -> MemoryImage:
        return MemoryImage(name=f"{self.name}, begun")

    def child_file(self, name: str) -> MemoryImage:
        return MemoryImage(name=f"{self.name}, child-{name}")

    def remove_child_files(self) -> None:
        """Do nothing, because an image in memory is freed with its last reference."""

    def factory_of(self, image: Image) -> MemoryFactory:
        return MemoryFactory(image.read(0, image.size), name=image.name, saved=partial(image.write, 0))

    def set_aside(self, suffix: str = "damaged") -> None:
        self._image = None
        self._connection = None

    def remove(self) -> None:
        self._image = None
        self._connection = None
        self._saved(b"")

    def replace(self, image: Image) -> None:
        assert isinstance(image, MemoryImage)
        self._image = image.read(0, image.size)
        self._connection = None
        self._saved(image.durable)


def _format_if_new(connection: sqlite3.Connection, page_bytes: int) -> None:
    """Set the page size of a new database and enable incremental vacuum. An existing database is not changed."""
    if connection.execute("PRAGMA page_count").fetchone() == (0,):
        connection.execute(f"PRAGMA page_size = {page_bytes}")
        connection.execute("PRAGMA auto_vacuum = INCREMENTAL")


def _size_of(path: Path) -> int:
    try:
        return path.stat().st_size
    except (FileNotFoundError, PermissionError):
        return 0
