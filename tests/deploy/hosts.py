"""An isolated network of named hosts, built from network namespaces that are connected to one bridge."""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.e2e.member import KILL_WITH_PARENT

ADDRESS = "192.0.2.{}"
"""The address range that is reserved for documentation, which no real host uses."""

_HOLD = ("unshare", "--net", "--", *KILL_WITH_PARENT, "sh", "-euc", "ip link set lo up; echo up; exec sleep infinity")


@dataclass(frozen=True, slots=True)
class Host:
    """A host, which exists as long as its network does."""

    name: str
    names_file: Path
    """The /etc/hosts file that all hosts share."""
    enter: tuple[str, ...]
    """The command prefix that runs a program in the host's network namespace."""

    def output(self, *command: str) -> str:
        """Run a local program in the host's network, with the names of all hosts, and return its output."""
        with_names = ("unshare", "--mount", "sh", "-euc", 'mount --bind "$0" /etc/hosts; exec "$@"', self.names_file)
        done = subprocess.run([*self.enter, *with_names, *command], capture_output=True, text=True)
        assert done.returncode == 0, f"{command[0]} exited with {done.returncode}: {done.stderr}"
        return done.stdout


@contextmanager
def network(directory: Path, *names: Sequence[str]) -> Iterator[list[Host]]:
    """Create one host for each list of names. The hosts file is written to `directory`, which must exist."""
    names_file = directory / "hosts"
    lines = [f"{ADDRESS.format(number)} {' '.join(each)}" for number, each in enumerate(names, 1)]
    names_file.write_text("\n".join(["127.0.0.1 localhost", "::1 localhost", *lines, ""]))
    with ExitStack() as held:
        switch = held.enter_context(_namespace())
        _run(switch, "ip link add name switch type bridge; ip link set switch up")
        hosts = []
        for number, each in enumerate(names, 1):
            pid = held.enter_context(_namespace())
            _run(switch, f"ip link add name port{number} type veth peer name eth0 netns {pid}")
            _run(switch, f"ip link set port{number} master switch up")
            _run(pid, f"ip address add {ADDRESS.format(number)}/24 dev eth0; ip link set eth0 up")
            hosts.append(Host(each[0], names_file, _enter(pid)))
        yield hosts


@contextmanager
def _namespace() -> Iterator[int]:
    """Create a network namespace, and yield the ID of the process that keeps it alive."""
    with subprocess.Popen(_HOLD, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        try:
            assert holder.stdout.readline() == b"up\n", "this machine does not allow network namespaces"
            yield holder.pid
        finally:
            holder.kill()


def _enter(pid: int) -> tuple[str, ...]:
    return ("nsenter", f"--net=/proc/{pid}/ns/net", "--")


def _run(pid: int, commands: str) -> None:
    subprocess.run([*_enter(pid), "sh", "-euc", commands], check=True)
