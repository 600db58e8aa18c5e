"""Starts, signals and reaps the processes of a development cluster, as directed by `dev_supervisor`.

A single thread blocks SIGCHLD, SIGTERM, SIGINT and SIGHUP, and receives them one at a time with `sigtimedwait`. This
needs no handlers and no polling, and no signal can be lost between a check and the next wait.
"""

from __future__ import annotations

import ctypes
import http.client
import os
import signal
import ssl
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from ostraka.cli.dev_plan import HOST, Node
from ostraka.cli.dev_supervisor import Action, Probe, Ready, Say, Send, Start, Supervisor
from ostraka.clock import Clock

_SIGNALS = (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_PR_SET_PDEATHSIG = 1
_PROBE_TIMEOUT_S = 0.2
_LOG_TAIL_BYTES = 2000
_LOG_TAIL_LINES = 8


class Processes:
    """Runs one child process for each node until a signal requests a stop.

    `command` returns a node's argument list, and `environment` is the environment of every node. `say` prints a message
    for the user. `changed` is called whenever a process starts or exits, with the process ID of each node or None if it
    is not running. `ready` is called once, when all nodes are first ready.
    """

    def __init__(
        self,
        nodes: Sequence[Node],
        command: Callable[[Node], Sequence[str]],
        environment: Mapping[str, str],
        *,
        say: Callable[[str], None],
        changed: Callable[[Mapping[str, int | None]], None],
        ready: Callable[[], None],
        clock: Clock,
    ) -> None:
        self._nodes = {node.name: node for node in nodes}
        self._command = command
        self._environment = environment
        self._say = say
        self._changed = changed
        self._ready = ready
        self._clock = clock
        self._supervisor = Supervisor(self._nodes)
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._mask: set[signal.Signals | int] = set()

    def run(self) -> int:
        """Run until all children have exited, and return the exit code. Must be called in the main thread."""
        self._mask = set(signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS))
        try:
            while True:
                for action in self._supervisor.actions(self._clock.now()):
                    self._do(action)
                if (code := self._supervisor.exit_code) is not None:  # Checked after the last exits are reported.
                    return code
                self._wait()
        finally:
            self._kill_all()
            signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)

    def _do(self, action: Action) -> None:
        match action:
            case Start(node):
                self._start(self._nodes[node])
            case Send(node, number):
                self._children[node].send_signal(number)
            case Probe(node):
                self._supervisor.probed(node, _is_ready(self._nodes[node]), self._clock.now())
            case Ready():
                self._ready()
            case Say(node, text, with_log):
                self._say(f"{node} {text}")
                if with_log:
                    self._say(f"last lines of {self._nodes[node].log_file}:\n{_tail(self._nodes[node].log_file)}")

    def _start(self, node: Node) -> None:
        with node.log_file.open("ab") as log:
            self._children[node.name] = subprocess.Popen(
                self._command(node),
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                # Ctrl-C in the terminal must reach only the supervisor, which then stops its children gracefully.
                process_group=0,
                preexec_fn=self._in_child(),
            )
        self._supervisor.started(node.name, self._clock.now())
        self._tell_pids()

    def _in_child(self) -> Callable[[], None]:
        """Return the function that a child runs between fork and exec. This is safe because there is only one thread.

        The function asks the kernel to kill the child when the supervisor dies, even by SIGKILL, so that no orphaned
        node keeps its ports and directory. The child gets SIGKILL because a node cannot ignore it and loses no data.
        """
        prctl, mask, parent = ctypes.CDLL(None, use_errno=True).prctl, self._mask, os.getpid()

        def prepare() -> None:
            prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() != parent:  # The parent died before prctl took effect.
                os._exit(1)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

        return prepare

    def _wait(self) -> None:
        """Wait until a signal arrives or the supervisor's next deadline passes."""
        # The deadline may be infinite, which sigtimedwait does not accept, so wait for at most a minute.
        seconds = min(max(0.0, self._supervisor.deadline() - self._clock.now()), 60.0)
        taken = signal.sigtimedwait(_SIGNALS, seconds)
        if taken is not None and taken.si_signo != signal.SIGCHLD:
            self._supervisor.stop(self._clock.now())
        # Pending signals of the same kind are merged, so check every child.
        for node, child in list(self._children.items()):
            if (code := child.poll()) is not None:
                del self._children[node]
                self._supervisor.exited(node, code, self._clock.now())
                self._tell_pids()

    def _tell_pids(self) -> None:
        self._changed({name: child.pid if (child := self._children.get(name)) else None for name in self._nodes})

    def _kill_all(self) -> None:
        for child in self._children.values():
            child.kill()
            child.wait()


def _is_ready(node: Node) -> bool:
    if node.certs is None:
        connection = http.client.HTTPConnection(HOST, node.http_port, timeout=_PROBE_TIMEOUT_S)
    else:
        trusting = ssl.create_default_context(cafile=node.certs / "ca.crt")
        connection = http.client.HTTPSConnection(HOST, node.http_port, timeout=_PROBE_TIMEOUT_S, context=trusting)
    try:
        connection.request("GET", "/readyz")
        return connection.getresponse().status == http.client.OK
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()


def _tail(file: Path) -> str:
    with file.open("rb") as log:
        log.seek(-min(_LOG_TAIL_BYTES, file.stat().st_size), os.SEEK_END)
        lines = log.read().decode(errors="replace").splitlines()
    return "\n".join(f"  {line}" for line in lines[-_LOG_TAIL_LINES:]) or "  (the log is empty)"
