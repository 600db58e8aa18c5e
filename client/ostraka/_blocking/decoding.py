"""Decodes the values of a blocking typed cache away from the loop thread, which must not run the user's validators."""

from collections import deque
from contextlib import suppress
from functools import partial
from typing import Any

from ostraka._aio.typed import decoding
from ostraka._aio.typed.codec import Codec
from ostraka._blocking.waiting import spawn
from ostraka._util import main_hub, thread_signals


class Decoder(decoding.Decoder):
    """Decodes new versions on a thread that runs while there are any. A reader that comes first decodes its own."""

    _has_thread: bool
    """Whether the thread is running. `_restart_in_child` initializes this, and the base constructor calls it too."""

    def __init__(self, codec: Codec[Any]) -> None:
        super().__init__(codec)
        self._arrived: deque[decoding.Version] = deque()

    def _restart_in_child(self) -> None:
        super()._restart_in_child()
        self._has_thread = False

    def _on_arrival(self, version: decoding.Version) -> None:
        self._arrived.append(version)
        self._start_thread()

    def _decode(self, version: decoding.Version, replaced: decoding.Version | None) -> None:
        # The thread that writes the fallback file can be the first to run the validators.
        thread_signals.call_unblocked(super()._decode, version, replaced)

    def _report(self, message: str) -> None:
        # The thread that writes the fallback file can decode a version, but must not take a lock of gevent.
        report = partial(super()._report, message)
        if main_hub.is_here() or not main_hub.spawn(report):
            report()

    def _start_thread(self) -> None:
        if not self._arrived or self._has_thread:
            return
        self._has_thread = True
        try:
            # A child would inherit the locks that the thread holds in a validator or while it writes to a log file.
            spawn(self._decode_arrived, "ostraka-decoder", delays_forks=True)
        except RuntimeError:  # The interpreter is exiting, or has too many threads.
            self._has_thread = False

    def _decode_arrived(self) -> None:
        try:
            with suppress(IndexError):  # The queue is empty.
                while True:
                    self.decoded(self._arrived.popleft())
        finally:
            self._has_thread = False
        self._start_thread()  # A version may have arrived just before the flag was cleared.
