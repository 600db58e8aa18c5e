"""Finds free ports for a development cluster, and the processes that use a port."""

import atexit
import os
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from pathlib import Path
from random import Random
from threading import Event

HOST = "127.0.0.1"

_PORTS = range(10_000, 65_536)
"""The ports that may be chosen. Lower ones are left to services with fixed ports."""
_EPHEMERAL_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_EPHEMERAL_ELSEWHERE = range(32_768, 65_536)
"""The ephemeral ports that are assumed on a system without that file."""
_CANDIDATES_MAX = 1000
"""The number of ports that are tried in each range."""
_LISTENING = "0A"
"""The state of a listening socket in /proc/net/tcp."""
_CHECKS = 10
_CHECK_INTERVAL_S = 0.1
"""How often, and at what interval, a busy port is checked. A node that was just killed frees it in this time."""

_held_until_exit = ExitStack()
atexit.register(_held_until_exit.close)


def find_free(count: int) -> list[int]:
    """Return free ports that stay `reserved` until this process exits."""
    return _held_until_exit.enter_context(reserved(count))


@contextmanager
def reserved(count: int) -> Iterator[list[int]]:
    """Yield free ports that no other cluster chooses until the block ends. Raises OSError if there are too few.

    If possible, they lie outside the ephemeral range, so that no outgoing connection takes a node's port while the node
    restarts. An unrelated program can still bind a port before the node does; the node then reports the error.
    """
    with ExitStack() as held:
        ports = list(islice((port for port in _candidates() if reserve(port, held)), count))
        if len(ports) < count:
            raise OSError(f"found only {len(ports)} of {count} free ports on {HOST}: stop programs that use many ports")
        yield ports


def reserve(port: int, held: ExitStack) -> bool:
    """Reserve a TCP port until `held` is closed. Return False if the port is in use or already reserved.

    A TCP port is reserved by binding the UDP port with the same number. That does not hinder the node, works across
    processes, covers the time in which the node is down, and ends when this process exits.
    """
    marker = held.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    try:
        marker.bind((HOST, port))
        is_reserved = _is_free(port)
    except OSError:
        is_reserved = False

    if not is_reserved:
        marker.close()
    return is_reserved


def _candidates() -> Iterator[int]:
    """Yield random ports, beginning with those that an outgoing connection is least likely to take."""
    ephemeral = _ephemeral_ports()
    below = range(_PORTS.start, ephemeral.start)
    above = range(max(_PORTS.start, ephemeral.stop), _PORTS.stop)
    # Linux gives outgoing connections the ports with the parity of the range's first port, until those run out.
    inside = [port for port in ephemeral[1::2] if port in _PORTS]

    for ports in below, above, inside:
        yield from Random().sample(ports, k=min(len(ports), _CANDIDATES_MAX))


def _ephemeral_ports() -> range:
    """Return the ports that the kernel assigns to outgoing connections."""
    try:
        first, last = map(int, _EPHEMERAL_FILE.read_text(encoding="ascii").split())
    except OSError, ValueError:
        return _EPHEMERAL_ELSEWHERE
    return range(first, last + 1)


def in_use(wanted: Iterable[int]) -> list[int]:
    """Return those of the `wanted` TCP ports that are already in use on this machine."""
    ports = list(wanted)
    for _ in range(_CHECKS):
        busy = [port for port in ports if not _is_free(port)]
        if not busy:
            break
        Event().wait(_CHECK_INTERVAL_S)  # This waits even in a test that has mocked `time.sleep`.
    return busy


def in_use_message(ports: Sequence[int], data_dir: Path) -> str:
    """Return an error message that names the busy ports, the processes that use them, and a remedy."""
    programs = listeners(ports)
    owners = "".join(f"\n  {program}" for program in programs) or " another program"
    numbers = ", ".join(map(str, sorted(ports)))
    subject = f"ports {numbers} of {HOST} are" if len(ports) > 1 else f"port {numbers} of {HOST} is"
    return (
        f"cannot start a cluster in {data_dir}: {subject} in use by{owners}\n"
        "Free the ports, or choose others with --base-port 8400, or use --base-port 0 to pick free ports"
    )


def listeners(ports: Iterable[int], proc: Path = Path("/proc")) -> list[str]:
    """Describe the visible processes that listen on `ports`, each in the form "process 12: python -m ..."."""
    sockets = {f"socket:[{inode}]" for inode in _inodes(set(ports), proc)}
    found = []
    for process in sorted(proc.glob("[0-9]*"), key=lambda directory: int(directory.name)):
        if sockets & _open_files(process):
            try:
                cmdline = (process / "cmdline").read_bytes().decode(errors="replace")
            except OSError:  # The process has exited.
                continue
            arguments = cmdline.strip("\0").split("\0")
            found.append(f"process {process.name}: {' '.join(arguments)}")
    return found


def _is_free(port: int) -> bool:
    try:
        with socket.create_server((HOST, port)):
            return True
    except OSError:
        return False


def _inodes(ports: set[int], proc: Path) -> list[str]:
    """Return the inodes of the sockets that listen on `ports`, according to /proc/net."""
    lines: list[str] = []
    for table in ("tcp", "tcp6"):
        try:
            lines += (proc / "net" / table).read_text("ascii").splitlines()[1:]
        except OSError:  # The system is not Linux, or IPv6 is disabled.
            continue

    inodes = []
    for line in lines:
        fields = line.split()  # See proc_net(5).
        local_address, state, inode = fields[1], fields[3], fields[9]
        _, _, port = local_address.rpartition(":")
        if state == _LISTENING and int(port, 16) in ports:
            inodes.append(inode)
    return inodes


def _open_files(process: Path) -> set[str]:
    found = set()
    with suppress(OSError):  # The process belongs to another user, or has exited.
        for file in os.listdir(process / "fd"):
            with suppress(OSError):  # The file was closed in the meantime.
                found.add(os.readlink(process / "fd" / file))
    return found
