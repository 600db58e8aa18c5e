"""Stands in for the scheduler, the kubelet, a volume provisioner and the cluster's DNS, for one namespace.

The pods that the real controllers create run as the containers of `tests/deploy`, in an isolated network. Only
readiness probes are run, and no container is restarted.
"""

import socket
import subprocess
import sys
import threading
from base64 import b64decode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from select import select

from tests.deploy.container import Container, Mount
from tests.deploy.hosts import ADDRESS, Host, network
from tests.deploy.image import Image
from tests.deploy.worker import Manifest, NotFound, Worker
from tests.interop.kubernetes import ApiServer, RequestFailed
from tests.interop.programs import POLL_SECONDS, Programs

HOSTS = 8
CRASHING = "crashing"
"""A node whose pod has this annotation exits immediately."""
ACCOUNT = "/run/secrets/kubernetes.io/serviceaccount"
"""The real path of /var/run/secrets/..., whose absolute link cannot be followed from outside a container."""
LISTEN = """
import socket
listener = socket.create_server(("127.0.0.1", 0))
socket.send_fds(socket.socket(fileno=0), [b"."], [listener.fileno()])
"""


@dataclass
class Running:
    name: str
    container: Container
    process: subprocess.Popen[bytes]


class Kubelet:
    """Runs the pods of a namespace. Each pod of a StatefulSet has a host of its own, and the others share the first."""

    def __init__(self, server: ApiServer, programs: Programs, image: Image, directory: Path, namespace: str) -> None:
        self.starts: list[str] = []
        """The names of the pods of StatefulSets, once for each start."""
        self.ready_at_stops: list[tuple[str, set[str]]] = []
        """Each such pod that was stopped, with the other pods that were ready at that time."""
        self.zones: dict[str, str] = {}
        """The zones of pods by their names. Kubernetes would copy them from the worker nodes."""
        self._server = server
        self._programs = programs
        self._directory = directory
        self._namespace = namespace
        self._api = f"/api/v1/namespaces/{namespace}"
        self._worker = Worker(image, directory, self._read)
        self._running: dict[str, Running] = {}
        self._host_of: dict[str, Host] = {}
        self._hosts = programs.cleanup.enter_context(network(directory, *([f"host{each}"] for each in range(HOSTS))))
        self._api_port = programs.cleanup.enter_context(_relay(self._hosts[0], server.port))
        self._stopping = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(1) as pool:
            loop = pool.submit(self._run)
            try:
                yield
            finally:
                self._stopping.set()
                loop.result()

    def container(self, pod: str) -> Container:
        """Return the container of a running pod, in place of `kubectl exec`."""
        return next(each.container for each in list(self._running.values()) if each.name == pod)

    def volume(self, claim: str) -> Path:
        return self._worker.claim(claim)

    def _run(self) -> None:
        try:
            while not self._stopping.wait(POLL_SECONDS):
                pods = self._server.request("GET", f"{self._api}/pods")["items"]
                for pod in pods:
                    try:
                        self._synchronize(pod, pods)
                    except NotFound:
                        continue  # A volume is not available yet.
                    except RequestFailed as error:
                        if error.status not in (404, 409):  # The pod has changed since it was listed.
                            raise
        finally:
            for each in self._running.values():
                each.process.kill()
                each.process.wait()

    def _synchronize(self, pod: Manifest, pods: list[Manifest]) -> None:
        name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        path = f"{self._api}/pods/{name}"
        if "deletionTimestamp" in pod["metadata"]:
            self._stop(pod, pods)
            if pod["status"]["phase"] in ("Pending", "Running"):
                self._report(pod, "Failed", is_ready=False)
            self._server.request("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
        elif "nodeName" not in pod["spec"]:
            self._server.request("POST", f"{path}/binding", {"metadata": {"name": name}, "target": {"name": "worker"}})
        elif uid not in self._running:
            self._start(pod)
        elif (code := self._running[uid].process.poll()) is not None and pod["spec"]["restartPolicy"] == "Never":
            (main,) = pod["spec"]["containers"]
            pod["status"]["containerStatuses"] = [{"name": main["name"], "state": {"terminated": {"exitCode": code}}}]
            self._report(pod, "Failed" if code else "Succeeded", is_ready=False)
        else:
            self._report(pod, "Running", is_ready=code is None and self._probe(pod))

    def _start(self, pod: Manifest) -> None:
        name, spec = pod["metadata"]["name"], pod["spec"]
        (main,) = spec["containers"]
        if name in self.zones:
            pod["metadata"]["labels"]["topology.kubernetes.io/zone"] = self.zones[name]
        mounts = [each for each in main["volumeMounts"] if not each["name"].startswith("kube-api-access-")]
        without_account = {**pod, "spec": {**spec, "containers": [{**main, "volumeMounts": mounts}]}}
        container = self._worker.container(without_account, self._host(pod))
        if mounts != main["volumeMounts"]:
            container = self._with_account(container, pod)
        for volume in spec["volumes"]:
            if claim := volume.get("persistentVolumeClaim"):
                self._bind(claim["claimName"])

        with (self._programs.directory / f"{name}.log").open("a") as log:
            crashes = "subdomain" in spec and CRASHING in pod["metadata"].get("annotations", {})
            command = ["false"] if crashes else container.command(*self._worker.command(main))
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._running[pod["metadata"]["uid"]] = Running(name, container, process)
        if "subdomain" in spec:
            self.starts.append(name)

    def _stop(self, pod: Manifest, pods: list[Manifest]) -> None:
        if (running := self._running.pop(pod["metadata"]["uid"], None)) is None:
            return
        if "subdomain" in pod["spec"]:
            others = (each for each in pods if "subdomain" in each["spec"] and each["metadata"]["uid"] in self._running)
            ready = {each["metadata"]["name"] for each in others if self._probe(each)}
            self.ready_at_stops.append((running.name, ready))
        running.process.terminate()
        running.process.wait()

    def _host(self, pod: Manifest) -> Host:
        """Return a pod's host. The pod of a StatefulSet gets the names that its headless Service would give it."""
        name = pod["metadata"]["name"]
        if "subdomain" not in pod["spec"]:
            return self._hosts[0]
        if name not in self._host_of:
            index = len(self._host_of) + 1
            service = f"{pod['spec']['subdomain']}.{self._namespace}.svc"
            self._host_of[name] = self._hosts[index]
            with self._hosts[index].names_file.open("a") as names:
                names.write(f"{ADDRESS.format(index + 1)} {name}.{service} {service}\n")
        return self._host_of[name]

    def _with_account(self, container: Container, pod: Manifest) -> Container:
        """Add a real token of the pod's service account, so that the API server enforces its Role."""
        path = f"{self._api}/serviceaccounts/{pod['spec']['serviceAccountName']}/token"
        directory = self._directory / pod["metadata"]["name"] / "account"
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "token").write_text(self._server.request("POST", path, {"spec": {}})["status"]["token"])
        (directory / "namespace").write_text(self._namespace)
        (directory / "ca.crt").write_text((self._programs.directory / "certs" / "apiserver.crt").read_text())

        address = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(self._api_port)}
        mounts = [*container.mounts, Mount(ACCOUNT, directory, writable=False)]
        return replace(container, environment={**container.environment, **address}, mounts=mounts)

    def _bind(self, name: str) -> None:
        """Bind a claim at its first use, like a storage class with WaitForFirstConsumer."""
        path = f"{self._api}/persistentvolumeclaims/{name}"
        claim = self._server.request("GET", path)
        status = {"phase": "Bound", "capacity": claim["spec"]["resources"]["requests"]}
        self._server.request("PUT", f"{path}/status", {**claim, "status": status})

    def _probe(self, pod: Manifest) -> bool:
        (main,) = pod["spec"]["containers"]
        if "readinessProbe" not in main:
            return True
        probe = main["readinessProbe"]["httpGet"]
        (port,) = (each["containerPort"] for each in main["ports"] if each["name"] == probe["port"])
        url = f"{probe['scheme'].lower()}://127.0.0.1:{port}{probe['path']}"
        curl = ("curl", "--insecure", "--fail", "--silent", "--noproxy", "*", "--max-time", "30", url)
        return subprocess.run([*self._host(pod).enter, *curl], stdout=subprocess.DEVNULL).returncode == 0

    def _report(self, pod: Manifest, phase: str, is_ready: bool) -> None:
        conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
        if (pod["status"]["phase"], conditions.get("Ready")) != (phase, str(is_ready)):
            status = {**pod["status"], "phase": phase, "conditions": [{"type": "Ready", "status": str(is_ready)}]}
            self._server.request("PUT", f"{self._api}/pods/{pod['metadata']['name']}/status", {**pod, "status": status})

    def _read(self, kind: str, name: str) -> dict[str, bytes]:
        try:
            data = self._server.request("GET", f"{self._api}/{kind.lower()}s/{name}")["data"]
        except RequestFailed as error:
            if error.status == 404:
                raise NotFound(f"{kind} {name}") from error
            raise
        return {key: b64decode(value) if kind == "secret" else value.encode() for key, value in data.items()}


@contextmanager
def _relay(host: Host, port: int) -> Iterator[int]:
    """Forward a loopback port of an isolated host to this machine's loopback `port`, and yield the former."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        subprocess.run([*host.enter, sys.executable, "-c", LISTEN], stdin=theirs, check=True)
        _, (descriptor,), *_ = socket.recv_fds(ours, 1, 1)

    def forward(inside: socket.socket) -> None:
        with suppress(OSError), inside, socket.create_connection(("127.0.0.1", port)) as outside:
            while True:
                source = select([inside, outside], [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                (outside if source is inside else inside).sendall(data)

    def accept() -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=forward, args=[listener.accept()[0]], daemon=True).start()

    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket(fileno=descriptor))
        stack.callback(listener.shutdown, socket.SHUT_RDWR)  # This ends the thread.
        threading.Thread(target=accept, daemon=True).start()
        yield listener.getsockname()[1]
