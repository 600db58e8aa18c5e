"""An event loop that runs on another thread."""

import asyncio
import threading
from contextlib import contextmanager

from tests.rigs.transport.grpc_servers import WAIT_S


@contextmanager
def running_loop():
    """Run a loop on another thread, and yield a function that runs a coroutine there."""
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield lambda coroutine: asyncio.run_coroutine_threadsafe(coroutine, loop).result(WAIT_S)
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
