"""Starts three-node clusters of Ostraka or etcd as child processes, and runs loads against them in the same way."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import urllib.request
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from time import perf_counter, sleep
from typing import Any

from bench import machine
from bench.figures import Figures
from bench.trial import Trial
from ostraka import Client
from ostraka.testing._devcluster.launcher import Launcher
from ostraka.testing._devcluster.plan import ETCD_PORTS, port_offsets
from ostraka.testing._devcluster.ports import HOST, reserve

ROOT = Path(__file__).parent.parent
BUILD = ROOT / "build"
"""Holds the data of temporary clusters. /tmp is often in memory, where a sync costs nothing."""
NODES = 3
START_SECONDS_MAX = 60
STOP_SECONDS_MAX = 20
SHORT_FLUSH_INTERVAL_MS = 250
"""See `flushing_often`."""


class NotStarted(Exception):
    """A cluster failed to start. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class System:
    """The commands that start a cluster and its load generator."""

    name: str
    serve: Callable[[Path, int], list[str]]
    """Returns the cluster's command for a data directory and a base port. Node i serves clients on base + i."""
    load: list[str]
    """The command of the load generator. Without one, a cluster counts as started once its nodes are running."""
    root: Path = ROOT
    """The checkout that contains these programs."""
    port_offset: int = 0
    """The distance from a node's client port to the port that the load generator calls."""
    python_path: str = ""
    """The PYTHONPATH of the clients, if they use another version of Ostraka."""


def etcd(load: list[str] | None = None) -> System:
    """Return the etcd server that BENCH_ETCD names, or else the distribution's. The default `load` is that in Go."""
    start = [sys.executable, str(ROOT / "bench" / "etcd" / "start.py"), etcd_server()]
    load = [f"{_prepared()}/load"] if load is None else load
    return System("etcd", lambda data, port: [*start, str(data), str(port)], load)


def etcd_server() -> str:
    """Return the path of the etcd server that BENCH_ETCD names, or else of the distribution's."""
    return os.environ.get("BENCH_ETCD") or f"{_prepared()}/etcd"


def _prepared() -> str:
    """Return the directory with the distribution's etcd and the Go load generator. Installs them if needed."""
    return subprocess.check_output([ROOT / "bench" / "etcd" / "prepare"], text=True).strip()


def ostraka(root: Path = ROOT) -> System:
    """Return the Ostraka of this checkout, or of another checkout that has a .venv."""
    programs = Path(sys.executable).parent if root == ROOT else root / ".venv" / "bin"
    command = [str(programs / "python"), "-P", "-m", "ostraka"]  # PYTHONPATH can select another release.
    return System(
        "ostraka",
        lambda data, port: [*command, "dev", f"--nodes={NODES}", f"--data-dir={data}", f"--base-port={port}"],
        [str(programs / "python"), "-m", "bench.load", "--json"],
        root,
        python_path="" if root == ROOT else python_path(root),
    )


def other_version(source: Path) -> System:
    """Return the Ostraka of another checkout or of a wheel. Without its own .venv, it uses this one's dependencies."""
    if (source / ".venv").exists():
        return ostraka(source.resolve())

    path = python_path(source)
    system = with_variable(ostraka(), f"PYTHONPATH={path}")
    return replace(system, load=["env", f"PYTHONPATH={path}", *system.load], python_path=path)


def python_path(source: Path) -> str:
    """Return the PYTHONPATH that selects the Ostraka of a checkout or of a wheel. A wheel is unpacked once."""
    if (source / "server" / "ostraka_server").is_dir():
        return os.pathsep.join(str(source.resolve() / part) for part in ("cli", "client", "server"))
    if not zipfile.is_zipfile(source):
        raise NotStarted(f"{source} is neither a checkout nor a wheel of Ostraka")

    unpacked = BUILD / f"wheel-{sha256(source.read_bytes()).hexdigest()[:16]}"
    if not unpacked.exists():
        BUILD.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=BUILD) as staging, zipfile.ZipFile(source) as wheel:
            wheel.extractall(Path(staging, "wheel"))
            Path(staging, "wheel").rename(unpacked)
    return str(unpacked)


def called_from_go() -> System:
    """Return Ostraka with the Go load generator, which sends one RPC per request."""
    return replace(ostraka(), load=[f"{_prepared()}/load", "--system=ostraka"])


def with_variable(system: System, setting: str) -> System:
    """Return a system whose nodes have an environment variable, given as NAME=VALUE."""
    return replace(system, serve=lambda data, port: ["env", setting, *system.serve(data, port)])


def flushing_often(system: System) -> System:
    """Return Ostraka with a short flush interval, for benchmarks with short runs.

    With the default of 10 s, most runs would not pay for flushing their writes, and the other side's runs would.
    """
    return with_variable(system, f"OSTRAKA_STORE_FLUSH_INTERVAL_MS={SHORT_FLUSH_INTERVAL_MS}")


def with_tls(system: System, directory: Path) -> System:
    """Return Ostraka with TLS. `directory` is where it will run and create its certificates."""

    def serve(data: Path, port: int) -> list[str]:
        return [*system.serve(data, port), "--tls"]

    return replace(system, serve=serve, load=[*system.load, f"--ca={directory}/data/certs/ca.crt"])


def etcd_api(load: list[str]) -> System:
    """Return Ostraka with its etcd API enabled, and with a load generator that calls that API."""
    serve = ostraka().serve
    return System("ostraka", lambda data, port: [*serve(data, port), "--etcd"], load, port_offset=ETCD_PORTS)


@dataclass(frozen=True, slots=True)
class Cluster:
    """A running cluster."""

    system: System
    endpoints: str
    data: Path
    """The directory that contains the data of all nodes."""

    @property
    def pids(self) -> list[int]:
        """The process ID of each node, in the order of `endpoints`."""
        return [node["pid"] for node in self._description()["nodes"]]

    @property
    def supervisor_pid(self) -> int:
        """The ID of the process that restarts the nodes."""
        return int(self._description()["supervisor_pid"])

    def _description(self) -> Any:
        return json.loads((self.data / "cluster.json").read_text())

    def pid_of(self, endpoint: str) -> int:
        return self.pids[self.endpoints.split(",").index(endpoint)]

    def cpu_s(self) -> float:
        """Return the CPU time that all nodes together have used."""
        return sum(map(machine.cpu_s, self.pids))

    def leader(self) -> str:
        """Return the endpoint of the current leader. For Ostraka, that is the leader of the first shard."""
        if self.system.name == "etcd":
            (leader,) = filter(_is_etcd_leader, self.endpoints.split(","))
            return leader
        with Client(self.endpoints.split(",")) as client:
            return client.shards().shards[0].leader_address

    def leader_and_follower(self) -> tuple[str, str]:
        """Return the endpoints of the current leader and of one follower."""
        leader = self.leader()
        return leader, next(endpoint for endpoint in self.endpoints.split(",") if endpoint != leader)

    def etcd_version(self) -> str:
        """Return the version that an etcd cluster reports."""
        with urllib.request.urlopen(f"http://{self.endpoints.partition(',')[0]}/version", timeout=10) as page:
            return str(json.load(page)["etcdserver"])

    def python_environment(self) -> dict[str, str]:
        """Return the environment of a process that imports this system's Python clients. Installs etcd's if needed."""
        environment = dict(os.environ)
        if self.system.name == "etcd":
            prepare = [str(ROOT / "bench" / "etcd" / "prepare-python"), sys.executable]
            environment["PYTHONPATH"] = subprocess.check_output(prepare, text=True).strip()
        elif self.system.python_path:
            environment["PYTHONPATH"] = self.system.python_path
        return environment

    def load_command(self, *options: str) -> list[str]:
        """Return the command line of a load generator for this cluster."""
        return [*self.system.load, f"--endpoints={self.endpoints}", *options]

    def run(self, trial: Trial, *options: str) -> Figures:
        """Run a load, with extra `options` for the generator. Raises CalledProcessError if no request succeeded."""
        command = self.load_command(*trial.options(), *options)
        done = subprocess.run(command, cwd=self.system.root, stdout=subprocess.PIPE, text=True, check=True)
        return Figures(**json.loads(done.stdout)["all"])


@contextlib.contextmanager
def running(system: System, directory: Path) -> Iterator[Cluster]:
    """Start a cluster, yield it once it serves requests, and stop it afterwards.

    Its data and output are in `directory`, which may contain the data of an earlier run. Raises NotStarted, with the
    end of the output, if the cluster exits or is not ready within a minute.
    """
    directory.mkdir(exist_ok=True)
    log_path = directory / "output"
    log_path.unlink(missing_ok=True)
    with contextlib.ExitStack() as stack:
        base_port = _reserve_base_port(stack)
        endpoints = ",".join(f"{HOST}:{base_port + system.port_offset + node}" for node in range(1, NODES + 1))
        cluster = Cluster(system, endpoints, directory / "data")
        launcher = stack.enter_context(contextlib.closing(Launcher()))
        process = launcher.start(system.serve(cluster.data, base_port), os.environ, log_path)
        stack.callback(_stop, process)
        _wait_until_ready(cluster, process, log_path)
        yield cluster


@contextlib.contextmanager
def temporary(system: System | None = None, parent: Path = BUILD) -> Iterator[Cluster]:
    """Like `running`, in a temporary directory below `parent`. The default system is this checkout's Ostraka."""
    parent.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(dir=parent, prefix="ostraka-bench-") as directory,
        running(system or ostraka(), Path(directory)) as cluster,
    ):
        yield cluster


@contextlib.contextmanager
def frozen(*pids: int) -> Iterator[None]:
    """Suspend processes until the end of the block."""
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def killed(cluster: Cluster, *pids: int) -> Iterator[None]:
    """Kill nodes, and keep them down until the end of a `with` block."""
    with frozen(cluster.supervisor_pid):  # It would restart them immediately.
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        yield


def _is_etcd_leader(endpoint: str) -> bool:
    with urllib.request.urlopen(f"http://{endpoint}/metrics", timeout=10) as page:
        return b"\netcd_server_is_leader 1\n" in page.read()


def _wait_until_ready(cluster: Cluster, process: subprocess.Popen[bytes], log_path: Path) -> None:
    deadline = perf_counter() + START_SECONDS_MAX
    while process.poll() is None and perf_counter() < deadline:
        if _has_started(cluster):
            return
        sleep(0.05)
    last = "\n".join(log_path.read_text(errors="replace").splitlines()[-10:])
    raise NotStarted(f"{cluster.system.name} did not start:\n{last}")


def _has_started(cluster: Cluster) -> bool:
    if not cluster.system.load:
        return (cluster.data / "cluster.json").exists()
    probe = Trial(callers=1, seconds=0.2, warm_up_seconds=0)
    command = cluster.load_command(*probe.options())
    return subprocess.run(command, cwd=cluster.system.root, capture_output=True).returncode == 0


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Let a cluster stop in an orderly way. The launcher kills whatever is left."""
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(STOP_SECONDS_MAX)


def _reserve_base_port(held: contextlib.ExitStack) -> int:
    """Reserve the ports of a cluster, below the ephemeral range, and return their base.

    The lowest free ports are chosen, so that a cluster that is restarted with its data gets the same addresses.
    """
    offsets = [offset + node for offset in port_offsets(etcd=True) for node in range(1, NODES + 1)]
    for base in range(17400, 30000, NODES + 1):
        if all(reserve(base + offset, held) for offset in offsets):
            return base
    raise NotStarted("no free ports for a cluster")
