"""Encodes and verifies the batches of the acceptor log. A batch is the set of records that one sync makes durable.

Its records are followed, at the next sector boundary, by a footer that lists them.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from ostraka_server.replica.disk.log.format import (
    BLOCK,
    ENTRY,
    HEADER_BYTES,
    MANIFEST_MAGIC,
    SECTOR,
    STATE_BYTES,
    Manifest,
    Unreadable,
    align,
    manifest_bytes,
    next_chain,
    pack_header,
    payload_at,
    unpack_header,
    unpack_manifest,
)


class PendingRecord(NamedTuple):
    """A log record that has not been written yet: its packed name (group, slot and ballot) and its payload."""

    name: bytes
    payload: bytes

    @property
    def size(self) -> int:
        return HEADER_BYTES + len(self.payload)


class EncodedBatch(NamedTuple):
    """An encoded batch of log records, to be written at `manifest.start`. `data` is a whole number of sectors.

    `mark` is a second copy of the encoded manifest, which is written near the start of the segment.
    """

    data: bytes
    mark: bytes
    manifest: Manifest


def encode_batch(
    pending: Sequence[PendingRecord], states: bytes, start: int, last: Manifest, oldest: int
) -> EncodedBatch:
    """Encode the batch of log records that follows `last`, at offset `start` of the same segment.

    `states` is the encoded state of all groups.
    """
    headers = [pack_header(name, payload) for name, payload in pending]
    # The manifest repeats the headers, so that a damaged record can still be identified.
    header_data = b"".join(headers)
    records: list[bytes] = []
    for header, record in zip(headers, pending, strict=True):
        records += header, record.payload

    # The footer starts at a sector boundary, so that it can be found even if the records are unreadable.
    records_bytes = sum(map(len, records))
    padding = bytes(-records_bytes % SECTOR)
    footer_bytes = align(manifest_bytes(len(states) // STATE_BYTES, len(pending)), SECTOR)
    manifest = Manifest(
        segment=last.segment,
        oldest=oldest,
        sequence=last.sequence + 1,
        durable=last.sequence,
        start=start,
        end=start + records_bytes + len(padding) + footer_bytes,
        previous=last.chain,
        chain=next_chain(last.chain, states, header_data),
        states=states,
        headers=header_data,
    )

    mark = manifest.pack()
    footer = mark.ljust(footer_bytes, b"\0")
    return EncodedBatch(b"".join((*records, padding, footer)), mark, manifest)


class SegmentImage:
    """The content of a log segment as read from disk.

    Bytes missing from the end of the file read as zeros, not as the pattern that fills unwritten (blank) sectors.
    """

    def __init__(self, data: bytes, size: int, blank: bytes) -> None:
        self.data = data.ljust(size, b"\0")
        self.view = memoryview(self.data)
        self._blank = blank

    def next_batch(self, last: Manifest) -> Manifest:
        """Verify the whole batch of log records that follows `last`, and return its manifest.

        Raises Unreadable with the extent that failed verification.
        """
        start = align(last.end, BLOCK)
        at = start
        headers = []
        while self.data[at : at + 1] == bytes((ENTRY,)):
            record = unpack_header(self.view, at)
            payload_at(self.view, at, record)  # This is called only to verify the payload.
            headers.append(self.data[at : at + HEADER_BYTES])
            at += record.size

        # An intact footer may still be left over from a torn batch, so it must match the records and the chain.
        footer_at = align(at, SECTOR)
        manifest = unpack_manifest(self.view, footer_at)
        header_data = b"".join(headers)
        chain = next_chain(last.chain, manifest.states, header_data)
        follows_last = (
            manifest.segment == last.segment and manifest.sequence == last.sequence + 1 and manifest.chain == chain
        )
        matches_records = (
            manifest.start == start and manifest.footer_at == footer_at and manifest.headers == header_data
        )
        if not (follows_last and matches_records):
            raise Unreadable(start, footer_at + SECTOR - start)
        return manifest

    def has_blank(self, extent: Unreadable) -> bool:
        """Return whether an unreadable extent overlaps a blank sector."""
        first = extent.at // SECTOR * SECTOR
        return any(self.data[at : at + SECTOR] == self._blank for at in range(first, extent.at + extent.length, SECTOR))

    def footers_from(self, at: int) -> list[Manifest]:
        """Return every readable footer at or after the offset `at`."""
        footers = []
        while (at := self.data.find(MANIFEST_MAGIC, at)) >= 0:
            with suppress(Unreadable):
                footer = unpack_manifest(self.view, at)
                if footer.footer_at == at:  # Otherwise it is a misplaced copy, such as one inside a payload.
                    footers.append(footer)
            at += 1
        return footers
