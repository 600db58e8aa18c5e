"""Measures the wall time of a block, and the CPU time that it costs this process and the nodes of a cluster."""

import json
import resource
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

WALL = "wall ms"
NODES = "nodes ms"
CLIENT = "client ms"

FLUSH_INTERVAL_MS = 200
"""Replaces the default of 10 s, so that a row pays for its own flush, and reads come from the store."""
QUIET_SHARE = 0.06
"""The nodes are quiet once they exceed their idle load by less than this share of a core."""
SETTLE_S_MAX = 4
SAMPLE_S = 0.1


class Stopwatch:
    """Times blocks on the cluster whose data is in a directory. The nodes' idle load is not counted."""

    def __init__(self, data: Path, *, is_trial: bool) -> None:
        """In a trial run, the stopwatch never waits for the nodes, so its figures are meaningless."""
        self._is_trial = is_trial
        self._description = data / "cluster.json"
        self.idle_share = 0.0
        """The share of a core that the nodes use without requests."""
        self.figures: dict[str, float] = {}
        """The times of the last block."""

    @property
    def pids(self) -> list[int]:
        """The current process ID of each node."""
        return [node["pid"] for node in json.loads(self._description.read_text())["nodes"]]

    def calibrate(self) -> None:
        """Measure the idle load. The lowest of several samples is the least likely to contain other work."""
        if not self._is_trial:
            self.idle_share = min(self._share(3 * SAMPLE_S) for _ in range(3))

    def pause(self, seconds: float) -> None:
        """Let the cluster finish its background work, unless this is a trial."""
        if not self._is_trial:
            time.sleep(seconds)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Time a block, including the work that followers and flushes do after its last response."""
        with self._timing(includes_tail=True):
            yield

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Time a block that leaves no work behind."""
        with self._timing(includes_tail=False):
            yield

    @contextmanager
    def _timing(self, *, includes_tail: bool) -> Iterator[None]:
        self._settle()
        nodes_before = self._nodes_cpu_s()
        client_before = _own_cpu_s()
        began = time.perf_counter()
        yield
        wall_s = time.perf_counter() - began
        client_s = _own_cpu_s() - client_before

        if includes_tail:
            self._settle()
        nodes_s = self._used_since(nodes_before) - self.idle_share * (time.perf_counter() - began)
        self.figures = {WALL: 1000 * wall_s, NODES: 1000 * max(nodes_s, 0), CLIENT: 1000 * client_s}

    def _settle(self) -> None:
        """Wait for the next flush, and then until the nodes are quiet."""
        if self._is_trial:
            return
        time.sleep(FLUSH_INTERVAL_MS / 1000)
        deadline = time.perf_counter() + SETTLE_S_MAX
        while self._share(SAMPLE_S) > self.idle_share + QUIET_SHARE and time.perf_counter() < deadline:
            pass

    def _share(self, seconds: float) -> float:
        before = self._nodes_cpu_s()
        time.sleep(seconds)
        return self._used_since(before) / seconds

    def _used_since(self, before: dict[int, float]) -> float:
        """Return the nodes' CPU time since a reading. A node that was restarted meanwhile counts from its start."""
        return sum(used_s - before.get(pid, 0) for pid, used_s in self._nodes_cpu_s().items())

    def _nodes_cpu_s(self) -> dict[int, float]:
        # This is the clock ID of clock_getcpuclockid(3), which Python lacks. /proc counts only in steps of 10 ms.
        return {pid: time.clock_gettime(~pid << 3 | 2) for pid in self.pids}


def _own_cpu_s() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime
