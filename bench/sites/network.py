"""Three sites on one machine, with emulated links between them. Needs Linux, root and the program `ip`.

Each site is a network namespace with one TUN device. A child process carries the IP packets between these devices, and
delays, limits or drops them. TCP's handshake, slow start and retransmissions therefore work as they do on a real link.
The namespaces have no names and no route to the host, and they vanish with their last process.
"""

import ctypes
import fcntl
import heapq
import itertools
import json
import os
import random
import select
import signal
import struct
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

SITES = (1, 2, 3)
HOME = 1
"""The site of the leaders and of the application."""
QUEUE_S = 0.1
"""A link drops a packet that would wait longer than this for its transmission."""
MTU = 9000
"""The default size of a packet. With smaller ones, the emulation takes much CPU time away from the nodes."""

_DEVICE = "link0"
_PACKET_BYTES_MAX = 65_535
_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_TUN_WITHOUT_HEADER = 0x1001


class Link(NamedTuple):
    """The properties of the link between any two sites. The rate and the loss apply to each direction separately."""

    round_trip_ms: float
    mbit_per_s: float = 10_000
    loss: float = 0.0


def host(site: int) -> str:
    """Return the IP address of a site, from the range that is reserved for benchmarks."""
    return f"198.18.0.{site}"


def default_congestion_control() -> str:
    """Return the algorithm that TCP uses on this machine."""
    return Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()


class Network:
    """The running sites. Create them with `emulated`."""

    def __init__(self, namespaces: Mapping[int, int]) -> None:
        self._namespaces = namespaces

    @contextmanager
    def inside(self, site: int) -> Iterator[None]:
        """Move this thread to a site during the block. The sockets and processes that it creates stay there."""
        with _returning():
            _system_call("setns", self._namespaces[site], _CLONE_NEWNET)
            yield

    def sent_bytes(self, site: int) -> int:
        """Return the size of all packets that a site has sent to the others, with headers and retransmissions."""
        with self.inside(site):
            counters = Path("/proc/thread-self/net/dev").read_text().partition(f"{_DEVICE}:")[2]
        return int(counters.split()[8])


@contextmanager
def emulated(link: Link, congestion_control: str, mtu: int = MTU) -> Iterator[Network]:
    """Create the sites. This thread is at the site HOME during the block."""
    with ExitStack() as stack:
        namespaces = {}
        devices = {}
        for site in SITES:
            with _returning():
                _system_call("unshare", _CLONE_NEWNET)
                namespaces[site] = stack.enter_context(_current_namespace())
                devices[site] = stack.enter_context(_device(site, congestion_control, mtu))

        # The caller may have threads, so a fork could deadlock. This file runs as the child's program instead.
        arguments = json.dumps([os.getpid(), [*devices.items()], link])
        command = [sys.executable, "-P", __file__, arguments]
        carrier = stack.enter_context(subprocess.Popen(command, pass_fds=[*devices.values()]))
        stack.callback(carrier.kill)

        network = Network(namespaces)
        with network.inside(HOME):
            yield network


def _system_call(name: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments):
        code = ctypes.get_errno()
        raise OSError(code, f"{name} failed: {os.strerror(code)}. Run as root to emulate sites")


@contextmanager
def _current_namespace() -> Iterator[int]:
    with Path("/proc/thread-self/ns/net").open("rb") as file:
        yield file.fileno()


@contextmanager
def _returning() -> Iterator[None]:
    """Return this thread to its current namespace after the block."""
    with _current_namespace() as namespace:
        try:
            yield
        finally:
            _system_call("setns", namespace, _CLONE_NEWNET)


@contextmanager
def _device(site: int, congestion_control: str, mtu: int) -> Iterator[int]:
    """Create the TUN device of a site in the current namespace, and yield its file descriptor."""
    with Path("/dev/net/tun").open("r+b", buffering=0) as file:
        os.set_blocking(file.fileno(), False)
        fcntl.ioctl(file, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _TUN_WITHOUT_HEADER))

        for step in (
            f"address add {host(site)}/24 dev {_DEVICE}",
            f"link set {_DEVICE} mtu {mtu} txqueuelen 10000 up",
            f"route replace {host(0)}/24 dev {_DEVICE} congctl {congestion_control}",
            "link set lo up",
        ):
            subprocess.run(["ip", *step.split()], check=True)
        yield file.fileno()


class _Carrier:
    """Delivers each packet half a round trip after its link has transmitted it."""

    def __init__(self, parent: int, devices: Mapping[int, int], link: Link) -> None:
        self._devices = devices
        self._link = link
        self._parent = parent
        self._in_flight: list[tuple[float, int, int, bytes]] = []
        self._busy_until = defaultdict[tuple[int, int], float](float)
        self._order = itertools.count()

    def run(self) -> None:
        """Carry packets until the parent process exits."""
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        with suppress(PermissionError):
            os.nice(-10)  # Otherwise busy nodes would lengthen the delay.

        while os.getppid() == self._parent:
            wait_s = max(0.0, self._in_flight[0][0] - time.monotonic()) if self._in_flight else 1.0
            for source in select.select(self._devices.values(), [], [], wait_s)[0]:
                with suppress(BlockingIOError):
                    while True:
                        self._transmit(source, os.read(source, _PACKET_BYTES_MAX))

            while self._in_flight and self._in_flight[0][0] <= time.monotonic():
                _, _, target, packet = heapq.heappop(self._in_flight)
                os.write(target, packet)

    def _transmit(self, source: int, packet: bytes) -> None:
        is_ipv4 = packet[0] >> 4 == 4
        target = self._devices.get(packet[19])  # The last byte of the destination address.
        if not is_ipv4 or target is None:
            return

        now = time.monotonic()
        start = max(now, self._busy_until[source, target])
        if start > now + QUEUE_S or random.random() < self._link.loss:
            return

        end = start + len(packet) * 8e-6 / self._link.mbit_per_s
        self._busy_until[source, target] = end
        heapq.heappush(self._in_flight, (end + self._link.round_trip_ms / 2000, next(self._order), target, packet))


def _main() -> None:
    parent, devices, link = json.loads(sys.argv[1])
    _Carrier(parent, dict(devices), Link(*link)).run()


if __name__ == "__main__":
    _main()
