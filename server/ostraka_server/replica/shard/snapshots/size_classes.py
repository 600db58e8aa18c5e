"""Sorts stores into classes by size, so that the snapshot of a small shard does not wait for that of a large one."""

from bisect import bisect_left
from collections.abc import Callable

from ostraka_server.base.runner import Runner

CLASS_BYTES = (8 << 20, 256 << 20)
"""The largest store of each class but the last. One pass over it takes a fraction of a second, or several seconds."""


def size_class(size: int) -> int:
    """Return the class of a store of `size` bytes. The smallest stores have class 0."""
    return bisect_left(CLASS_BYTES, size)


class SnapshotRunners:
    """The threads for the snapshots of one node. Those for the larger classes start when they are first needed."""

    def __init__(self, shared: Runner, create: Callable[[str], Runner]) -> None:
        self.shared = shared
        """Runs the short jobs: everything for the smallest stores, and the chunks of all."""
        self._create = create
        self._copying: dict[int, Runner] = {}
        self._verifying: dict[int, Runner] = {}

    def copying(self, size: int) -> Runner:
        """Return the thread that copies or hashes a whole store of this size."""
        return self._runner(self._copying, "copy", size)

    def verifying(self, size: int) -> Runner:
        """Return the thread that verifies a snapshot of this size."""
        return self._runner(self._verifying, "verification", size)

    async def drain(self) -> None:
        """Wait for the scheduled jobs that may write a file."""
        for runner in (self.shared, *self._copying.values()):
            await runner.run(lambda: None)

    def close(self) -> None:
        """Stop all threads."""
        for runner in (self.shared, *self._copying.values(), *self._verifying.values()):
            runner.close()

    def _runner(self, by_class: dict[int, Runner], name: str, size: int) -> Runner:
        number = size_class(size)
        if number == 0:
            return self.shared
        if number not in by_class:
            by_class[number] = self._create(name)
        return by_class[number]
