"""The decision logic of the development cluster's supervisor. This module starts no process and reads no clock.

Rules:
1. A child that exits is restarted within a second: immediately if it ran for at least `RESTART_S`, and otherwise
   `RESTART_S` after its last start.
2. A child that exits with a code in `FATAL_CODES` would fail again, so the cluster stops and exits with that code.
3. A started child is probed until it is ready. `Ready` is emitted once, when all children are first ready.
4. A stop request sends SIGTERM to all children and disables restarts. SIGKILL follows after `GRACE_S`, or on a second
   request.
5. A child that is to be wiped is killed, and its data is deleted only after it has exited. It is then restarted.
6. A child that has exited because it was removed from the cluster is forgotten, and the others keep running.
"""

import math
import signal
from collections.abc import Iterable
from dataclasses import dataclass

RESTART_S = 0.9
PROBE_S = 0.1
SLOW_S = 15.0
GRACE_S = 10.0

# The exit codes of a node that cannot use its configuration, its ports or its data directory.
FATAL_CODES = (2, 4)


@dataclass(frozen=True, slots=True)
class Start:
    """Start the process of `node`, then call `Supervisor.started`."""

    node: str


@dataclass(frozen=True, slots=True)
class Send:
    """Send `signal` to the process of `node`."""

    node: str
    signal: signal.Signals


@dataclass(frozen=True, slots=True)
class Probe:
    """Check whether `node` is ready, then call `Supervisor.probed`."""

    node: str


@dataclass(frozen=True, slots=True)
class Wipe:
    """Delete the data of `node`, which is not running."""

    node: str


@dataclass(frozen=True, slots=True)
class Ready:
    """An action that announces to the user that all nodes of the development cluster are ready."""


@dataclass(frozen=True, slots=True)
class Log:
    """Print a message about `node`, followed by the last lines of its log if `with_log` is set."""

    node: str
    text: str
    with_log: bool = False


Action = Start | Send | Probe | Wipe | Ready | Log


@dataclass(slots=True)
class _Child:
    running: bool = False
    ready: bool = False
    is_to_be_wiped: bool = False
    started_at: float = -math.inf
    act_at: float = -math.inf
    """The time at which this node's process is next started or probed for readiness."""
    slow_at: float = math.inf
    """The time at which a node that is still not ready is reported, or infinity if no report is due."""


class Supervisor:
    """Decides when `ostraka dev` starts, probes and stops its node processes. Times are seconds on a single clock."""

    def __init__(self, nodes: Iterable[str]) -> None:
        self._children = {node: _Child() for node in nodes}
        self._announced = False
        self._stopping = False
        self._kill_at = math.inf
        """The time at which the remaining children get SIGKILL, or infinity if that is not scheduled."""
        self._exit_code = 0
        self._due: list[Action] = []

    @property
    def exit_code(self) -> int | None:
        """The exit code once the cluster has stopped and every child has exited, or None until then."""
        running = any(child.running for child in self._children.values())
        return self._exit_code if self._stopping and not running else None

    def started(self, node: str, now: float) -> None:
        """Record that the process of `node` has started."""
        self._children[node] = _Child(running=True, started_at=now, act_at=now + PROBE_S, slow_at=now + SLOW_S)

    def exited(self, node: str, code: int, now: float) -> None:
        """Record that the process of `node` has exited. A negative `code` means that signal `-code` killed it."""
        child = self._children[node]
        child.running = False
        child.ready = False
        self._drop_signals(node)
        if self._stopping:
            return
        if child.is_to_be_wiped:
            self.wipe(node)
            return

        cause = f"was killed by {_signal_name(-code)}" if code < 0 else f"exited with code {code}"
        if code in FATAL_CODES:
            self._due.append(
                Log(node, f"{cause}: restarting it would not help, so the cluster is stopping", with_log=True)
            )
            self._exit_code = code
            self.stop(now)
            return
        child.act_at = max(now, child.started_at + RESTART_S)
        self._due.append(Log(node, f"{cause}; restarting it", with_log=code > 0))

    def probed(self, node: str, ready: bool, now: float) -> None:
        """Record the result of a readiness probe of `node`."""
        child = self._children[node]
        child.ready = ready
        child.act_at = math.inf if ready else now + PROBE_S
        if not ready and now >= child.slow_at:
            child.slow_at = math.inf
            self._due.append(Log(node, f"is not ready after {SLOW_S:.0f} s", with_log=True))
        self._announce_if_ready()

    def add(self, node: str) -> None:
        """Start to supervise another node."""
        self._children[node] = _Child()

    def wipe(self, node: str) -> None:
        """Restart `node` without its data."""
        if self._children[node].running:
            self._children[node].is_to_be_wiped = True
            self._children[node].act_at = math.inf
            self._due.append(Send(node, signal.SIGKILL))
        elif not self._stopping:
            self._children[node] = _Child()
            self._due += [Wipe(node), Log(node, "has lost its data; restarting it")]

    def removed(self, node: str) -> None:
        """Record that the process of `node` has exited because the node was removed from the cluster."""
        del self._children[node]
        self._drop_signals(node)
        self._due.append(Log(node, "was removed from the cluster and has stopped; its directory can be deleted"))
        self._announce_if_ready()

    def stop(self, now: float) -> None:
        """Request a graceful stop of all node processes. A second call kills them immediately."""
        if self._stopping:
            self._due += self._signal_running(signal.SIGKILL)
            self._kill_at = math.inf
        else:
            self._due += self._signal_running(signal.SIGTERM)
            self._kill_at = now + GRACE_S
            self._stopping = True

    def actions(self, now: float) -> list[Action]:
        """Remove and return the actions that are due, such as starting or signaling a node, in execution order."""
        due, self._due = self._due, []
        if now >= self._kill_at:
            self._kill_at = math.inf
            due += self._signal_running(signal.SIGKILL)
        if not self._stopping:
            due += [
                Probe(node) if child.running else Start(node)
                for node, child in self._children.items()
                if now >= child.act_at
            ]
        return due

    def deadline(self) -> float:
        """Return the time at which the next action is due if no event occurs first, or infinity if there is none."""
        if self._due:
            return -math.inf
        return self._kill_at if self._stopping else min(child.act_at for child in self._children.values())

    def _announce_if_ready(self) -> None:
        if not self._announced and not self._stopping and all(child.ready for child in self._children.values()):
            self._announced = True
            self._due.append(Ready())

    def _drop_signals(self, node: str) -> None:
        self._due = [action for action in self._due if not (isinstance(action, Send) and action.node == node)]

    def _signal_running(self, number: signal.Signals) -> list[Action]:
        return [Send(node, number) for node, child in self._children.items() if child.running]


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # Most real-time signals have no name.
        return f"signal {number}"
