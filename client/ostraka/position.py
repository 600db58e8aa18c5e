"""A position: at which revision each shard was read."""

from __future__ import annotations

import base64
from bisect import bisect_right
from collections.abc import Sequence
from typing import Self
from zlib import crc32

from google.protobuf.message import DecodeError

from ostraka.v1.common_pb2 import Position as Wire

CHECK_BYTES = 4
"""Texts are cut and changed on their way."""


class Position:
    """What was read of keys that are in several shards. Ask for it as `revision=` to read the same again.

    `str` makes text of it, and `Position.parse` a position of that text. What is in it is nobody's concern."""

    __slots__ = ("_wire",)

    def __init__(self, wire: Wire) -> None:
        """Use what a scan tells, or `parse`."""
        self._wire = wire

    @classmethod
    def at(cls, revision: int, start: bytes, end: bytes) -> Self:
        """Of keys of [start, end) that were in one shard; an `end` of b"" means no end."""
        return cls(Wire(parts=[Wire.Part(start=start, revision=revision)], end=end))

    @classmethod
    def parse(cls, text: str) -> Self:
        """The position that this text stands for. Raises ValueError."""
        try:
            data = base64.urlsafe_b64decode(text.removeprefix("@").encode("ascii"))
            wire = Wire.FromString(data[:-CHECK_BYTES])
        except (ValueError, DecodeError):
            data, wire = b"", Wire()
        if not text.startswith("@") or not wire.parts or data[-CHECK_BYTES:] != _check(data[:-CHECK_BYTES]):
            raise ValueError(f"{text!r} is no position, as an earlier read has told it")
        return cls(wire)

    def __str__(self) -> str:
        data = self._wire.SerializeToString(deterministic=True)
        return "@" + base64.urlsafe_b64encode(data + _check(data)).decode("ascii")

    def __repr__(self) -> str:
        return f"Position.parse({str(self)!r})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Position) and str(self) == str(other)

    def __hash__(self) -> int:
        return hash(str(self))

    @property
    def wire(self) -> Wire:
        """As it is sent."""
        return self._wire

    @property
    def revisions(self) -> Sequence[int]:
        """Of each shard, in the order of keys."""
        return [part.revision for part in self._wire.parts]

    def revision_of(self, key: bytes) -> int:
        """At which revision the shard of a key was read. Raises ValueError where it was not."""
        parts, end = self._wire.parts, self._wire.end
        if key < parts[0].start or (end and key >= end):
            raise ValueError(f"the position is that of other keys than {key!r}")
        return parts[bisect_right(parts, key, key=lambda part: part.start) - 1].revision

    def revision_of_range(self, start: bytes, end: bytes) -> int | None:
        """At which revision [start, end) was read, where an `end` of b"" means no end; None where that were several
        shards. Raises ValueError where it was not read."""
        revision, own_end = self.revision_of(start), self._wire.end
        if own_end and not b"" < end <= own_end:
            raise ValueError(f"the position is that of other keys than {own_end!r}")
        is_divided = any(start < part.start and (not end or part.start < end) for part in self._wire.parts)
        return None if is_divided else revision


def _check(data: bytes) -> bytes:
    return crc32(data).to_bytes(CHECK_BYTES)
