"""Clusters of Ostraka and etcd with one node at each emulated site, and with their leaders at the site HOME."""

import argparse
import asyncio
import http.client
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench import client_process, clusters, machine
from bench.client_process import ClientProcess
from bench.comparison import ETCD, OSTRAKA
from bench.options import count
from bench.sites.network import HOME, MTU, SITES, Link, Network, default_congestion_control, emulated, host
from ostraka.aio import Client
from ostraka.errors import OstrakaError
from ostraka.testing._devcluster.launcher import Launcher, log_tail

SPLIT_KEY = "m"
"""The first key of Ostraka's second shard."""
BASELINE = "baseline"
CLIENT = "client"
PROGRAMS = ("n1", "n2", "n3", "n4", CLIENT)

_REPLACED = 3
_SPARE = 4
"""The node that replaces another one, at the same site."""
_WAIT_S = 120


@dataclass(frozen=True, slots=True)
class Bed:
    """The sites, and the means to start processes at them."""

    network: Network
    launcher: Launcher
    directory: Path
    python_paths: Mapping[str, str]
    """The PYTHONPATH of each of the PROGRAMS that runs another version of Ostraka."""

    def environment(self, program: str) -> dict[str, str]:
        environment = dict(os.environ)
        if program in self.python_paths:
            environment["PYTHONPATH"] = self.python_paths[program]
        return environment


class Cluster(ABC):
    """The operations that the benchmarks need from both systems. Node i is at site i."""

    name: str
    _base_port: int

    def __init__(self, bed: Bed) -> None:
        self.network = bed.network
        self._bed = bed
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    @abstractmethod
    def start(self) -> None:
        """Start the three nodes, without waiting for them."""

    @abstractmethod
    def lead_at_home(self) -> None:
        """Wait until the cluster serves requests, and move its leaders to the site HOME."""

    @abstractmethod
    def replace_node(self) -> float:
        """Replace the third node with an empty one, and return the time that this took. Works only once."""

    @abstractmethod
    def elections(self) -> float:
        """Return a counter of the leader changes that the node at HOME has observed, including transfers."""

    @abstractmethod
    def rejections(self) -> float:
        """Return a counter of the attempts that the node at HOME has rejected, even if a retry succeeded."""

    def cpu_s(self) -> float:
        """Return the CPU time that all nodes together have used."""
        return sum(machine.cpu_s(process.pid) for process in self._processes.values())

    @contextmanager
    def client(self, site: int, module: str, *arguments: object) -> Iterator[ClientProcess]:
        """Run a client at a site. Its first arguments are the system's name and the endpoint of the local node."""
        environment = self._bed.environment(CLIENT)
        with ExitStack() as stack:
            with self.network.inside(site):
                process = stack.enter_context(
                    client_process.started_with(environment, module, self.name, self._endpoint(site), *arguments)
                )
            yield process

    def _endpoint(self, node: int, port_offset: int = 0) -> str:
        return f"{host(_site(node))}:{self._base_port + port_offset + node}"

    def _peer_address(self, node: int) -> str:
        return self._endpoint(node, 100)

    def _launch(self, node: int, name: str, program: Sequence[str], flags: Mapping[str, object]) -> None:
        directory = self._bed.directory
        command = [*program, f"--data-dir={directory / name}", *(f"--{flag}={value}" for flag, value in flags.items())]
        with self.network.inside(_site(node)):
            self._processes[name] = self._bed.launcher.start(
                command, self._bed.environment(name), directory / f"{name}.log"
            )

    def _until[Result](self, goal: str, attempt: Callable[[], Result]) -> Result:
        """Repeat `attempt` until it returns a true value. Raises NotStarted on a timeout, or if a node has failed."""
        deadline = time.monotonic() + _WAIT_S
        problem = ""
        while time.monotonic() < deadline and not any(process.poll() for process in self._processes.values()):
            try:
                if result := attempt():
                    return result
            except (OSError, OstrakaError) as error:
                problem = str(error)
            time.sleep(0.1)

        logs = "\n".join(f"{name}:\n{log_tail(self._bed.directory / f'{name}.log')}" for name in self._processes)
        raise clusters.NotStarted(f"{self.name} failed to {goal}. {problem}\n{logs}")


class Ostraka(Cluster):
    """Ostraka with two shards. Site i is the zone `si`."""

    name = OSTRAKA
    _base_port = 7400
    _PROGRAM = (sys.executable, "-m", "ostraka")

    def __init__(self, bed: Bed, flags: Sequence[str]) -> None:
        super().__init__(bed)
        self._flags = flags

    def start(self) -> None:
        members = ",".join(f"n{node}={self._peer_address(node)}/{self._endpoint(node)}" for node in SITES)
        for node in SITES:
            self._serve(node, {"members": members, "split-at": SPLIT_KEY})

    def lead_at_home(self) -> None:
        self._until("form", lambda: self._call(lambda client: client.init_cluster()).founders)
        self._until("start", lambda: _http(self._http_address(HOME), "/readyz"))
        self._until("split", lambda: len(self._call(lambda client: client.shards()).shards) > 1)

        prefer = [*self._PROGRAM, "placement", f"--endpoints={self._endpoint(HOME)}", f"--prefer-leaders=s{HOME}"]
        done = subprocess.run(prefer, capture_output=True, text=True, timeout=_WAIT_S, check=False)

        leaders = [f"n{HOME}", f"n{HOME}"]
        if done.returncode:  # Without a preferred zone, balancing would move one of two leaders away.
            leaders[1] = "n2"
            print(f"The second shard's leader is at site 2: {done.stderr.splitlines()[-1]}", file=sys.stderr)

        async def move(client: Client) -> bool:
            shards = (await client.shards()).shards
            moves = [(each.shard, node) for each, node in zip(shards, leaders, strict=True) if each.leader_node != node]
            await asyncio.gather(*(client.transfer_leader(*each) for each in moves))
            return not moves

        self._until("move its leaders", lambda: self._call(move))

    def replace_node(self) -> float:
        old = f"n{_REPLACED}"
        new = f"n{_SPARE}"

        began = time.monotonic()
        self._serve(_SPARE, {"join": self._peer_address(HOME)})
        self._until("find the new node", lambda: self._call(lambda client: client.replace_node(old, new, dry_run=True)))
        self._call(lambda client: client.replace_node(old, new, wait_timeout=_WAIT_S))
        return time.monotonic() - began

    def elections(self) -> float:
        return sum(_samples(self._http_address(HOME), "ostraka_group_leaders_total"))

    def rejections(self) -> float:
        return sum(_samples(self._http_address(HOME), "ostraka_operations_refused_total"))

    def _http_address(self, node: int) -> str:
        return self._endpoint(node, 2000)

    def _serve(self, node: int, membership: Mapping[str, str]) -> None:
        flags = {
            "cluster": "sites",
            "node": f"n{node}",
            "zone": f"s{_site(node)}",
            "listen-client": self._endpoint(node),
            "listen-replica": self._peer_address(node),
            "listen-http": self._http_address(node),
            "require-tls": "false",
        }
        self._launch(node, f"n{node}", [*self._PROGRAM, "serve", *self._flags], {**flags, **membership})

    def _call[Result](self, request: Callable[[Client], Awaitable[Result]]) -> Result:
        async def run() -> Result:
            async with Client(self._endpoint(HOME)) as client:
                return await request(client)

        return asyncio.run(run())  # The blocking client's background thread would not be at a site.


class Baseline(Ostraka):
    """Another version of Ostraka, next to this one."""

    _base_port = 7600


class Etcd(Cluster):
    """etcd, which is administered through its JSON gateway."""

    name = ETCD
    _base_port = 2400

    def __init__(self, bed: Bed, server: str) -> None:
        super().__init__(bed)
        self._server = server
        self._members = list(SITES)

    def start(self) -> None:
        for node in SITES:
            self._serve(node, "new")

    def lead_at_home(self) -> None:
        def move() -> bool:
            status = self._status(HOME)
            home = status["header"]["member_id"]
            if status.get("leader") == home:
                return True

            for node in self._members:
                if self._status(node)["header"]["member_id"] == status.get("leader"):
                    self._call(node, "maintenance/transfer-leadership", targetID=home)
            return False

        self._until("move its leader", move)

    def replace_node(self) -> float:
        old = self._status(_REPLACED)["header"]["member_id"]
        urls = [f"http://{self._peer_address(_SPARE)}"]

        began = time.monotonic()
        self._until("remove a node", lambda: self._call(HOME, "cluster/member/remove", ID=old))
        self._processes.pop(f"e{_REPLACED}").kill()
        self._until("add a node", lambda: self._call(HOME, "cluster/member/add", peerURLs=urls))
        self._members[self._members.index(_REPLACED)] = _SPARE
        self._serve(_SPARE, "existing")
        self._until("read from the new node", lambda: self._call(_SPARE, "kv/range", key="AA=="))
        return time.monotonic() - began

    def elections(self) -> float:
        return float(self._status(HOME)["raftTerm"])

    def rejections(self) -> float:
        return sum(_samples(self._endpoint(HOME), 'grpc_server_handled_total{grpc_code="ResourceExhausted"'))

    def _serve(self, node: int, state: str) -> None:
        flags = {
            "name": f"e{node}",
            "initial-cluster": ",".join(f"e{each}=http://{self._peer_address(each)}" for each in self._members),
            "initial-cluster-state": state,
            "listen-client-urls": f"http://{self._endpoint(node)}",
            "advertise-client-urls": f"http://{self._endpoint(node)}",
            "listen-peer-urls": f"http://{self._peer_address(node)}",
            "initial-advertise-peer-urls": f"http://{self._peer_address(node)}",
            "quota-backend-bytes": 8 << 30,
            "logger": "zap",
            "log-level": "error",
        }
        self._launch(node, f"e{node}", [self._server], flags)

    def _status(self, node: int) -> Any:
        return self._call(node, "maintenance/status")

    def _call(self, node: int, method: str, **fields: object) -> Any:
        with self.network.inside(_site(node)):
            return json.loads(_http(self._endpoint(node), f"/v3/{method}", json.dumps(fields)))


def _site(node: int) -> int:
    return _REPLACED if node == _SPARE else node


def _http(address: str, path: str, body: str | None = None) -> str:
    with closing(http.client.HTTPConnection(address, timeout=20)) as connection:
        connection.request("GET" if body is None else "POST", path, body)
        response = connection.getresponse()
        text = response.read().decode()
    if response.status != http.client.OK:
        raise OSError(f"{address}{path} returned {response.status}: {text}")
    return text


def _samples(address: str, prefix: str) -> list[float]:
    """Return the values of the metrics whose lines start with `prefix`."""
    return [float(value) for value in re.findall(rf"(?m)^{re.escape(prefix)}.* (\S+)$", _http(address, "/metrics"))]


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `running` needs."""
    add = parser.add_argument
    add("--congestion-control", default=default_congestion_control(), help="such as cubic (default: %(default)s)")
    add("--mtu", type=count, default=MTU, help="the maximum size of a packet (default: %(default)s)")
    add("--no-etcd", action="store_true", help="measure only Ostraka")
    add("--baseline", metavar="PATH", help="also measure a cluster of this checkout or wheel, in the same rounds")
    add("--other", metavar="PATH", help="a checkout or a wheel of another version of Ostraka")
    add("--other-runs", nargs="+", choices=PROGRAMS, help="the programs that use the other version (default: all)")


def versions(options: argparse.Namespace) -> dict[str, str]:
    """Return the versions of the other programs that take part."""
    if options.no_etcd:
        return {}
    return {ETCD: subprocess.check_output([clusters.etcd_server(), "--version"], text=True).split()[2]}


@contextmanager
def running(link: Link, options: argparse.Namespace, *flags: str) -> Iterator[dict[str, Cluster]]:
    """Start new sites and clusters, and yield the clusters by name. This thread is at the site HOME meanwhile.

    `flags` are further options of `ostraka serve`.
    """
    etcd = None if options.no_etcd else clusters.etcd_server()  # A download needs the host's network.
    paths = {}
    if options.other:
        paths = dict.fromkeys(options.other_runs or PROGRAMS, clusters.python_path(Path(options.other)))
    baseline_paths = dict.fromkeys(PROGRAMS, clusters.python_path(Path(options.baseline))) if options.baseline else {}

    clusters.BUILD.mkdir(exist_ok=True)
    with (
        tempfile.TemporaryDirectory(dir=clusters.BUILD, prefix="ostraka-bench-") as directory,
        emulated(link, options.congestion_control, options.mtu) as network,
        closing(Launcher(Path(directory))) as launcher,
    ):
        bed = Bed(network, launcher, Path(directory), paths)
        sides: dict[str, Cluster] = {OSTRAKA: Ostraka(bed, flags)}
        if etcd:
            sides[ETCD] = Etcd(bed, etcd)
        if baseline_paths:
            baseline_bed = Bed(network, launcher, Path(directory, BASELINE), baseline_paths)
            baseline_bed.directory.mkdir()
            sides[BASELINE] = Baseline(baseline_bed, flags)

        for cluster in sides.values():
            cluster.start()
        for cluster in sides.values():
            cluster.lead_at_home()
        yield sides
