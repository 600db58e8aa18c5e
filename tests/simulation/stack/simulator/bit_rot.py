"""Bit rot on the disk of a stopped node: one reversible corruption of one file."""

from dataclasses import dataclass
from enum import StrEnum
from random import Random

from ostraka_server.replica.disk.log.format import DATA_AT, MARKS_AT, SECTOR, START_AT, blank_sector, unpack_manifest
from tests.simulation.stack.simulator.disk import Disk

ALL = 1 << 30
"""A number of bytes that exceeds the size of any file."""


class Target(StrEnum):
    """A kind of file, or part of one."""

    SEGMENT = "segment"
    MARK = "mark"
    STORE = "store"


@dataclass(frozen=True, slots=True)
class Decay:
    """One corruption of a file.

    `name` is the segment's name or the store's group. `after` is no longer than `before`.
    """

    target: Target
    name: str
    what: str
    before: bytes
    after: bytes

    def __str__(self) -> str:
        return f"{self.target} {self.name}: {self.what}"

    @property
    def culprit(self) -> str:
        """The name of the damaged file, as it must appear in the node's error."""
        return f"group {self.name}" if self.target is Target.STORE else f"segment {int(self.name.partition('.')[0])}"

    def apply(self, disk: Disk) -> None:
        """Corrupt the file."""
        self._put(disk, self.after)

    def heal(self, disk: Disk) -> None:
        """Restore the file's original contents."""
        self._put(disk, self.before)

    def _put(self, disk: Disk, data: bytes) -> None:
        if self.target is Target.STORE:
            disk.images[int(self.name)] = data
            return
        file = disk.log.open(self.name)
        file.cut(0)
        file.write(0, data)
        file.sync()


def draw(disk: Disk, target: Target, random: Random) -> Decay:
    """Choose a corruption of written data: a changed byte, a zeroed sector or a truncation."""
    if target is Target.STORE:
        name = str(random.choice(sorted(disk.images)))
        before = disk.images[int(name)]
        used = [at for at in range(0, len(before), SECTOR) if any(before[at : at + SECTOR])]
    else:
        name = random.choice(disk.log.list())
        before = disk.log.open(name).read(0, ALL)
        used = _used(before, target)

    offset = random.choice(used) + random.randrange(SECTOR)
    what, after = _damaged(before, offset, random)
    return Decay(target, name, what, before, after)


def _damaged(before: bytes, at: int, random: Random) -> tuple[str, bytes]:
    """Corrupt a file at the offset `at`, and return a description and the new contents."""
    after = bytearray(before)
    match random.choices(("flip", "zero", "cut"), (8, 1, 1))[0]:
        case "flip":
            one_bit = 1 << random.randrange(8)
            any_bits = random.randrange(1, 256)
            mask = random.choice((one_bit, any_bits))
            after[at] ^= mask
            what = f"byte {at} changed by {mask:#04x}"
        case "zero":
            sector = at // SECTOR * SECTOR
            after[sector : sector + SECTOR] = bytes(SECTOR)
            what = f"sector at {sector} reads as zeros"
        case _:
            del after[at:]
            what = f"cut at {at}"
    return what, bytes(after)


def _used(segment: bytes, target: Target) -> list[int]:
    """Return the offsets of the written sectors, either among a segment's marks or in the rest of it."""
    unused = (bytes(SECTOR), blank_sector(unpack_manifest(segment, START_AT).chain))
    sectors = (at for at in range(0, len(segment), SECTOR) if segment[at : at + SECTOR] not in unused)
    marks = range(MARKS_AT[0], DATA_AT)
    if target is Target.MARK:
        return [at for at in sectors if at in marks]
    return [at for at in sectors if at not in marks]
