"""A dump whose reader is slow must keep its event loop running, because that loop renews the compaction hold."""

import asyncio
import os

from ostraka._util.clock import next_turn
from ostraka_cli.transfer.dump import _write


def test_the_event_loop_runs_while_the_pipe_is_full() -> None:
    data = bytearray(range(256)) * 8192
    read_end, write_end = os.pipe()

    async def write_and_read() -> bytes:
        writing = asyncio.create_task(_write(writer, data))
        await next_turn()
        assert not writing.done()
        received = await asyncio.to_thread(reader.read, len(data))
        await writing
        return received

    with open(read_end, "rb") as reader, open(write_end, "wb") as writer:
        assert asyncio.run(write_and_read()) == data
