"""The decoder of a cache's fallback file."""

import zlib

from ostraka._aio.cache import file_format
from ostraka._aio.cache.saved import merged
from tests.client.aio.cache.saved_states import KEYS, state
from tests.fuzz.decoder import Decoder

_SAMPLE = state(5, 7, b=3, x=7, invalid="x", absent="x", kept="b")


def _read(checked: bytes) -> None:
    """Decode a file with a correct checksum, and use its state as a cache would."""
    data = b"ostraka-cache %08x\n%s" % (zlib.crc32(checked), checked)
    saved = file_format.decode(data, KEYS).state()
    assert all(KEYS[0] <= key < KEYS[1] for key in saved.entries)
    file_format.encode(merged(_SAMPLE, saved))


def decoders() -> list[Decoder]:
    sites = "ostraka._aio.cache.file_format:decode", "ostraka._aio.cache.file_format:Contents.state"
    samples = [file_format.encode(each).partition(b"\n")[2] for each in (_SAMPLE, state(1))]
    return [Decoder("fallback file", sites, _read, samples, errors=(file_format.Unusable,))]
