"""Delivers events to a process immediately, or queues them while the process is paused."""

from collections import deque
from collections.abc import Callable, Hashable
from random import Random


class Inbox:
    """A queue that preserves the order within each connection, but not between connections."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._held: dict[Hashable, deque[Callable[[], object]]] = {}
        self.paused = False
        """Whether calls are held back. Callers may bypass the inbox while this is false."""

    def put(self, connection: Hashable, call: Callable[[], object]) -> None:
        """Run `call` now, or on `resume` if the inbox is paused."""
        if self.paused:
            self._held.setdefault(connection, deque()).append(call)
        else:
            call()

    def pause(self) -> None:
        """Hold back all calls from now on."""
        self.paused = True

    def resume(self) -> None:
        """Run the held calls in batches from random connections, as an event loop does after a stall."""
        self.paused = False
        held, self._held = self._held, {}
        while held:
            connection = self._random.choice(list(held))
            calls = held[connection]
            for _ in range(self._random.randint(1, len(calls))):
                calls.popleft()()
            if not calls:
                del held[connection]
