"""The process of one node of a test cluster, and the faults that a test can inject into it."""

import os
import shutil
import signal
from collections.abc import Mapping
from functools import partial
from typing import Literal

from ostraka._util.public import public
from ostraka.testing._devcluster import plan
from ostraka.testing._devcluster.launcher import Launcher, log_tail
from ostraka.testing._devcluster.ports import in_use, listeners
from ostraka.testing._errors import ClusterError

__all__ = ["Node", "State"]

type State = Literal["running", "paused", "killed", "crashed"]

LOG_LINES = 30


@public("ostraka.testing")
class Node:
    """One node of a `Cluster`. Get it from `Cluster.nodes` or `Cluster.leader`.

    Example:
        node = cluster.leader()
        node.kill()
        ...
        node.restart()
        cluster.wait_until_healthy()
    """

    def __init__(self, planned: plan.Node, launcher: Launcher, environment: Mapping[str, str]) -> None:
        """Start the node's process. Tests do not call this."""
        self._planned = planned
        self._launch = partial(launcher.start, [*planned.command, "--test-kit"], environment, planned.log_file)
        self._process = self._launch()
        self._state: State = "running"
        self._is_closed = False

    def __repr__(self) -> str:
        return f"<ostraka.testing.Node {self.name} at {self.endpoint}, {self.state}>"

    @property
    def name(self) -> str:
        """The node's name: "n1", "n2" and so on."""
        return self._planned.name

    @property
    def endpoint(self) -> str:
        """The address that clients connect to. It stays the same when the node restarts."""
        return self._planned.endpoint

    @property
    def etcd_address(self) -> str | None:
        """The address of etcd's API (gRPC and JSON), or None unless the cluster was created with `etcd=True`."""
        return self._planned.etcd_address

    @property
    def etcd_http_address(self) -> str | None:
        """The address that serves etcd's API only as JSON, or None unless the cluster was created with `etcd=True`."""
        return self._planned.etcd_http_address

    @property
    def pid(self) -> int:
        """The ID of the node's most recent process."""
        return self._process.pid

    @property
    def state(self) -> State:
        """One of "running", "paused", "killed", and "crashed" for a process that exited without a call of `kill`."""
        if self._state != "killed" and self._process.poll() is not None:
            return "crashed"
        return self._state

    def kill(self) -> None:
        """Kill the node with SIGKILL, and wait until it has exited. Its data is kept. A dead node stays dead."""
        if self._state != "killed":
            self._process.kill()
            self._process.wait()
            self._enter("killed")

    def wipe(self) -> None:
        """Kill the node and delete its data, as if its disk were lost.

        After `restart`, the node is pending until `Client.replace_node` admits it.
        """
        self.kill()
        shutil.rmtree(self._planned.data)
        self._record(f"the data of {self.name} was deleted")

    def pause(self) -> None:
        """Freeze the node with SIGSTOP, and wait until it has stopped. Its connections stay open but do not respond.

        Raises:
            ClusterError: The node is dead.
        """
        if self.state == "running":
            self._process.send_signal(signal.SIGSTOP)
            _, status = os.waitpid(self.pid, os.WUNTRACED)
            if os.WIFSTOPPED(status):
                self._enter("paused")
            else:  # The node has exited instead, and `Popen` can no longer get the status that was just consumed.
                self._process.returncode = os.waitstatus_to_exitcode(status)
        self._check_alive("paused")

    def resume(self) -> None:
        """Let a paused node continue. This has no effect on a running node.

        Raises:
            ClusterError: The node is dead.
        """
        self._check_alive("resumed")
        if self._state == "paused":
            self._enter("running")
            self._process.send_signal(signal.SIGCONT)

    def restart(self) -> None:
        """Start the node again with its data, after killing it if it is alive.

        This does not wait until the node is ready, which needs a majority of the nodes. Use
        `Cluster.wait_until_healthy` for that.

        Raises:
            ClusterError: The cluster is closed, or another program has taken one of the node's ports.
        """
        if self._is_closed:
            raise ClusterError(f"{self.name} cannot be restarted, because its cluster is closed")
        self.kill()

        taken = in_use(self._planned.ports)
        if taken:
            owner = "; ".join(listeners(taken)) or "another program"
            raise ClusterError(f"{self.name} cannot be restarted, because its port {taken[0]} is in use by {owner}")

        self._process = self._launch()
        self._enter("running")

    def log(self, lines: int = LOG_LINES) -> str:
        """Return the last lines of the node's log, which also records the injected faults."""
        return "  (the log was deleted)" if self._is_closed else log_tail(self._planned.log_file, lines)

    def _check_alive(self, action: str) -> None:
        state = self.state
        if state in ("killed", "crashed"):
            what = "was killed" if state == "killed" else "has crashed"
            raise ClusterError(f"{self.name} cannot be {action}, because it {what}: call restart() first")

    def _enter(self, state: State) -> None:
        self._state = state
        self._record(f"{self.name} is now {state}")

    def _record(self, text: str) -> None:
        with self._planned.log_file.open("a", encoding="utf-8") as log_file:
            log_file.write(f"[ostraka.testing] {text}\n")

    def _close(self) -> None:
        self._is_closed = True
        self._state = "killed"
        self._process.kill()
        self._process.wait()
