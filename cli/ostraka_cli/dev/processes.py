"""Starts, signals and reaps the processes of a development cluster, as directed by `supervisor.py`.

The signals SIGCHLD, SIGTERM, SIGINT and SIGHUP are written to a pipe, and one loop waits on that pipe and on the
one of `control.py`. This needs no polling, and no signal can be lost between a check and the next wait. The module uses
only calls that both Linux and macOS have.
"""

import os
import select
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager

from ostraka._util.clock import Clock
from ostraka.testing._devcluster.launcher import Launcher, log_tail
from ostraka.testing._devcluster.plan import Node
from ostraka_cli.dev.control import Request, listening, receive
from ostraka_cli.dev.files import ClusterFiles
from ostraka_cli.dev.supervisor import Action, Log, Probe, Ready, Send, Start, Supervisor, Wipe

_SIGNALS = (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_WAIT_S_MAX = 60.0
"""The longest single wait. A deadline may be infinite, which `select` does not accept."""

# A removed node exits with this code, which has other causes too, and ends its log with this text.
_REMOVED_CODE = 4
_REMOVED_TEXT = "was removed from the cluster"


class Processes:
    """Runs one child process for each node until a signal requests a stop.

    `command` returns a node's argument list, and `environment` is the environment of every node. `probe` tests whether
    a node is ready. `log` prints a message for the user. `ready` is called once, when all nodes are first ready.
    `files` has the nodes, and is updated whenever a process starts or exits, and whenever the nodes change.
    """

    def __init__(
        self,
        files: ClusterFiles,
        command: Callable[[Node], Sequence[str]],
        environment: Mapping[str, str],
        *,
        probe: Callable[[Node], bool],
        log: Callable[[str], None],
        ready: Callable[[], None],
        clock: Clock,
    ) -> None:
        self._files = files
        self._nodes = {node.name: node for node in files.nodes}
        self._command = command
        self._environment = environment
        self._probe = probe
        self._log = log
        self._ready = ready
        self._clock = clock
        self._supervisor = Supervisor(self._nodes)
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._launcher = Launcher()

    def run(self) -> int:
        """Run the cluster's node processes until all have exited, and return the exit code of `ostraka dev`.

        This method must be called in the main thread.
        """
        with _signal_pipe() as signals, listening(self._files.data_dir) as control, closing(self._launcher):
            while True:
                for action in self._supervisor.actions(self._clock.now()):
                    self._perform(action)

                # This follows the actions, so that the last exits are still reported.
                code = self._supervisor.exit_code
                if code is not None:
                    return code
                self._wait(signals, control)

    def _perform(self, action: Action) -> None:
        match action:
            case Start(node):
                self._start(self._nodes[node])
            case Send(node, number):
                self._children[node].send_signal(number)
            case Probe(node):
                self._supervisor.probed(node, self._probe(self._nodes[node]), self._clock.now())
            case Wipe(node):
                self._files.wipe(self._nodes[node])
            case Ready():
                self._ready()
            case Log(node, text, with_log):
                self._log(f"{node} {text}")
                if with_log:
                    self._log(f"last lines of {self._nodes[node].log_file}:\n{log_tail(self._nodes[node].log_file)}")

    def _start(self, node: Node) -> None:
        self._children[node.name] = self._launcher.start(self._command(node), self._environment, node.log_file)
        self._supervisor.started(node.name, self._clock.now())
        self._report_pids()

    def _wait(self, signals: int, control: int | None) -> None:
        """Wait until a signal or a request arrives, or until a node is due to be started, probed or killed."""
        seconds = min(max(0.0, self._supervisor.deadline() - self._clock.now()), _WAIT_S_MAX)
        pipes = [signals] if control is None else [signals, control]
        readable, _, _ = select.select(pipes, [], [], seconds)

        if control is not None and control in readable:
            for request in receive(control):
                self._serve(request)
        if signals in readable:
            stop_signals = set(os.read(signals, 4096)) - {signal.SIGCHLD}
            for _ in stop_signals:  # Each counts as a request, and a second request kills the nodes.
                self._supervisor.stop(self._clock.now())
        self._reap()

    def _reap(self) -> None:
        """Report the nodes that have exited. Pending signals of one kind are merged, so this checks every child."""
        for node, child in list(self._children.items()):
            code = child.poll()
            if code is None:
                continue

            del self._children[node]
            may_be_removed = code == _REMOVED_CODE and len(self._nodes) > 1
            if may_be_removed and _REMOVED_TEXT in log_tail(self._nodes[node].log_file):
                self._files.forget(self._nodes.pop(node))
                self._supervisor.removed(node)
            else:
                self._supervisor.exited(node, code, self._clock.now())
            self._report_pids()

    def _serve(self, request: Request) -> None:
        if request.wipe and request.node in self._nodes:
            self._supervisor.wipe(request.node)
        elif not request.wipe and request.node not in self._nodes:
            node = self._files.add(request.node)
            self._nodes[request.node] = node
            self._supervisor.add(node.name)
            self._log(f"starting {node.name} at {node.endpoint}")
            self._report_pids()

    def _report_pids(self) -> None:
        pids = {name: child.pid for name, child in self._children.items()}
        self._files.write_pids({name: pids.get(name) for name in self._nodes})


@contextmanager
def _signal_pipe() -> Iterator[int]:
    """Redirect the signals in `_SIGNALS` to a pipe, and yield its read end. Each signal is one byte, its number."""
    with ExitStack() as undo:
        reader, writer = os.pipe()
        undo.callback(os.close, reader)
        undo.callback(os.close, writer)
        os.set_blocking(writer, False)

        previous_fd = signal.set_wakeup_fd(writer)
        undo.callback(signal.set_wakeup_fd, previous_fd)
        for number in _SIGNALS:  # Python writes only the signals that have a handler to the pipe.
            previous_handler = signal.signal(number, lambda *_: None)
            undo.callback(signal.signal, number, previous_handler)
        previous_mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        undo.callback(signal.pthread_sigmask, signal.SIG_SETMASK, previous_mask)
        yield reader
