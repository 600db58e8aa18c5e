"""Decompresses a request in steps whose cost is known in advance."""

import zlib
from typing import Final

from ostraka.errors import Status
from ostraka_server.api.grpc.builtin.wire import RpcFailure

STEP_INPUT_BYTES: Final = 8 << 10
STEP_OUTPUT_BYTES: Final = 64 << 10

_INPUT_BYTES_PER_COST: Final = 64
"""Input has a cost of its own, because zlib builds new tables for each block, even for an empty one."""
_OUTPUT_BYTES_PER_COST: Final = 2048
_RATIO_MAX: Final = 1032
"""The highest ratio of compression that the deflate format can reach."""


class Inflater:
    """One compressed message. `window_bits` selects its format, as in `zlib.decompressobj`."""

    def __init__(self, data: bytes, window_bits: int) -> None:
        self.output = bytearray()
        self.is_done = False
        self._rest = memoryview(data)
        self._zlib = zlib.decompressobj(window_bits)

    @property
    def next_cost(self) -> int:
        """The highest cost that the next step can have."""
        input_bytes = min(len(self._rest), STEP_INPUT_BYTES)
        output_bytes_max = min(input_bytes * _RATIO_MAX, STEP_OUTPUT_BYTES)
        return 1 + input_bytes // _INPUT_BYTES_PER_COST + output_bytes_max // _OUTPUT_BYTES_PER_COST

    def step(self) -> None:
        """Extend `output`. Raises RpcFailure."""
        given = self._rest[:STEP_INPUT_BYTES]
        try:
            piece = self._zlib.decompress(given, STEP_OUTPUT_BYTES)
        except zlib.error as error:
            raise RpcFailure(Status.INTERNAL, f"the request cannot be decompressed: {error}") from None

        self.output += piece
        consumed_bytes = len(given) - len(self._zlib.unconsumed_tail)
        self._rest = self._rest[consumed_bytes:]
        self.is_done = self._zlib.eof

        has_trailing_data = self.is_done and (self._rest or self._zlib.unused_data)
        is_truncated = not self.is_done and not given and not piece
        if has_trailing_data or is_truncated:
            raise RpcFailure(Status.INTERNAL, "the compressed request is truncated, or is followed by other data")
