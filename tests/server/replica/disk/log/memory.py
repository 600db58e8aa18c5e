"""An in-memory file system that injects disk faults. It is deterministic, because its random source is an argument.

The fault model is:

- A sector (512 bytes) is written atomically.
- A crash preserves any subset of the sectors that were written since the last sync.
- A crash preserves a prefix of the directory's changes since its last sync, as journaling file systems do.
- A failed sync loses the data that it should have saved, although reads continue to return that data.
"""

from collections.abc import Callable
from errno import ENOSPC
from random import Random
from zlib import crc32

from ostraka_server.replica.disk.log.files import File
from ostraka_server.replica.disk.log.format import SECTOR

LOST = 1 << 62
"""The offset for `misdirect_write` that makes a simulated disk drop the write instead of misplacing it."""

type _Names = dict[str, MemoryFile]


class MemoryFile:
    """A `File` that tracks which of its bytes would survive a crash."""

    def __init__(self, directory: MemoryDirectory, size: int) -> None:
        self._directory = directory
        self._seen = bytearray(size)
        self._durable = bytearray(size)
        self._unsynced: list[tuple[int, int]] = []

    def read(self, offset: int, length: int) -> bytes:
        return bytes(self._seen[offset : offset + length])

    def write(self, offset: int, data: bytes) -> None:
        self._directory._step("write")
        self._directory.checksum = crc32(data, self._directory.checksum)
        if strayed := self._directory._stray():
            if strayed == LOST:
                return
            offset = max(0, min(offset + strayed, len(self._seen) - len(data)))
        end = offset + len(data)
        if end > len(self._seen):
            self._seen.extend(bytes(end - len(self._seen)))
        self._seen[offset:end] = data
        self._unsynced.append((offset, end))

    def sync(self) -> None:
        try:
            self._directory._step("sync")
        except OSError:
            self._unsynced.clear()
            raise
        for start, end in self._unsynced:
            _copy(self._seen, self._durable, start, end)
        self._unsynced.clear()

    def close(self) -> None:
        """Do nothing. An in-memory file has no resources to release and stays in its directory."""

    @property
    def size(self) -> int:
        """The size of the file as reads see it."""
        return len(self._seen)

    def flip(self, offset: int, mask: int) -> None:
        """Invert the bits of `mask` in the byte at `offset`, in both the durable and the visible content."""
        self._seen[offset] ^= mask
        self._durable[offset] ^= mask

    def cut(self, size: int) -> None:
        """Truncate the file to `size` bytes."""
        del self._seen[size:]
        del self._durable[size:]
        self._unsynced = [(start, min(end, size)) for start, end in self._unsynced if start < size]

    def resize(self, size: int) -> None:
        """Truncate or extend the file to `size` bytes. Added bytes are zeros and are not yet durable."""
        if size < self.size:
            self.cut(size)
        elif size > self.size:
            self.write(self.size, bytes(size - self.size))

    def _after_power_loss(self, random: Random) -> bytearray:
        left = bytearray(self._durable)
        sectors = {s for start, end in self._unsynced for s in range(start // SECTOR, -(-end // SECTOR))}
        kept = random.choice((0.0, 0.1, 0.5, 0.9, 1.0))
        for sector in sorted(sectors):
            if random.random() < kept:
                _copy(self._seen, left, sector * SECTOR, min((sector + 1) * SECTOR, len(self._seen)))
        return left

    def _crash(self, random: Random) -> None:
        self._durable = self._after_power_loss(random)
        self._seen = bytearray(self._durable)
        self._unsynced.clear()


def _copy(source: bytearray, target: bytearray, start: int, end: int) -> None:
    if end > len(target):
        target.extend(bytes(end - len(target)))
    target[start:end] = source[start:end]


class MemoryDirectory:
    """A `LogDirectory` that can crash and fail. Files that were opened before a crash must not be used after it."""

    def __init__(self) -> None:
        self._seen: _Names = {}
        self._durable: _Names = {}
        self._unsynced: list[Callable[[_Names], object]] = []
        self._failure: tuple[int, Exception] | None = None
        self.steps = 0
        """The number of changes and syncs that were requested of the directory and its files."""
        self.on_step: Callable[[str], object] = lambda what: None
        """A hook that is called with the operation's name before each change or sync.

        It may raise to simulate a fault.
        """
        self.checksum = 0
        """The CRC-32 of all data that was written to this simulated directory's files, in order."""
        self.room = 1 << 60
        """The free space in bytes. Creating a larger file fails as it would on a full disk."""
        self._misdirection: tuple[int, int] | None = None

    def list(self) -> list[str]:
        return sorted(self._seen)

    def create(self, name: str, size: int) -> File:
        if name in self._seen:
            raise FileExistsError(name)
        if size > self.room:
            raise OSError(ENOSPC, "no space left on the disk", name)
        file = MemoryFile(self, size)
        self._change("create", lambda names: names.__setitem__(name, file))
        return file

    def open(self, name: str) -> MemoryFile:
        if name not in self._seen:
            raise FileNotFoundError(name)
        return self._seen[name]

    def rename(self, old: str, new: str) -> None:
        self.open(old)
        self._change("rename", lambda names: names.__setitem__(new, names.pop(old)))

    def remove(self, name: str) -> None:
        self.open(name)
        self._change("remove", lambda names: names.pop(name))

    def sync(self) -> None:
        self._step("sync of names")
        self._durable = dict(self._seen)
        self._unsynced.clear()

    def is_lost(self, name: str) -> bool:
        return False

    def after_power_loss(self, random: Random) -> dict[str, bytes]:
        """Return one possible content of each file after a crash, by name, without changing anything."""
        names = self._names_after_power_loss(random)
        return {name: bytes(names[name]._after_power_loss(random)) for name in sorted(names)}

    def crash(self, random: Random) -> None:
        """Simulate a power loss, which preserves only a random part of the unsynced changes."""
        self._durable = self._names_after_power_loss(random)
        self._unsynced.clear()
        self._seen = dict(self._durable)
        for name in sorted(self._seen):
            self._seen[name]._crash(random)
        self._failure = None

    def fail(self, step: int, error: Exception) -> None:
        """Raise `error` in place of a future change or sync. `step` selects it, and 1 is the next one.

        An OSError simulates a disk error, and a sync that raises it loses the data that it should have saved. Any other
        exception simulates the death of the process, so earlier writes stay unsynced until `crash` is called.
        """
        self._failure = (self.steps + step, error)

    def misdirect_write(self, write: int, by: int) -> None:
        """Silently misdirect a future write by `by` bytes. `write` selects it, and 1 is the next one.

        The write stays within its file. If `by` is LOST, the write is dropped.
        """
        self._misdirection = (write, by)

    def cancel_misdirection(self) -> None:
        """Cancel a misdirected write that has not happened yet."""
        self._misdirection = None

    def heal(self) -> None:
        """Cancel all scheduled faults."""
        self._failure = self._misdirection = None

    def copy(self) -> MemoryDirectory:
        """Return a new directory with the content that would remain if all unsynced changes were lost now."""
        other = MemoryDirectory()
        for name in sorted(self._durable):
            copied = MemoryFile(other, 0)
            copied._durable = bytearray(self._durable[name]._durable)
            copied._seen = bytearray(copied._durable)
            other._durable[name] = other._seen[name] = copied
        return other

    def _names_after_power_loss(self, random: Random) -> _Names:
        names = dict(self._durable)
        for change in self._unsynced[: random.randint(0, len(self._unsynced))]:
            change(names)
        return names

    def _stray(self) -> int:
        if self._misdirection is None:
            return 0
        write, by = self._misdirection
        self._misdirection = None if write == 1 else (write - 1, by)
        return by if write == 1 else 0

    def _change(self, what: str, change: Callable[[_Names], object]) -> None:
        self._step(what)
        change(self._seen)
        self._unsynced.append(change)

    def _step(self, what: str) -> None:
        self.steps += 1
        self.on_step(what)
        if self._failure is not None and self.steps == self._failure[0]:
            raise self._failure[1]
