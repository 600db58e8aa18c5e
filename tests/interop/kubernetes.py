"""Runs the control plane of Kubernetes, without nodes."""

import json
import secrets
import ssl
import subprocess
import threading
from collections.abc import Iterator
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from ostraka.testing._devcluster.ports import find_free
from tests.interop.programs import SECONDS_MAX, Programs, until

START_SECONDS_MAX = 900
"""With 1,000 custom resource definitions, the programs need minutes of CPU time to start."""


class RequestFailed(OSError):
    """The API server has returned an error."""

    def __init__(self, status: int, body: str) -> None:
        super().__init__(f"status {status}: {body}")
        self.status = status


class ApiServer:
    """A kube-apiserver, and clients with its credentials. Its output goes to NAME.log."""

    def __init__(self, programs: Programs, *etcd_options: str, name: str = "kube-apiserver") -> None:
        self._programs, self._name = programs, name
        (self.port,), self._token = find_free(1), secrets.token_hex()
        self._local = threading.local()
        key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )
        programs.write("accounts.key", key.decode())
        programs.write("tokens.csv", f"{self._token},admin,admin,system:masters\n")
        self.process = programs.start(
            name,
            "kube-apiserver",
            *etcd_options,
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",  # An Endpoints object cannot contain a loopback address.
            f"--secure-port={self.port}",
            "--cert-dir=certs",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://127.0.0.1",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-cluster-ip-range=10.0.0.0/24",
        )
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": "certs/apiserver.crt"}
        config = {
            "clusters": [{"name": "local", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "local", "context": {"cluster": "local", "user": "admin"}}],
            "current-context": "local",
        }
        self._kubeconfig = f"--kubeconfig={programs.write('kubeconfig', json.dumps(config))}"
        self.command = ("kubectl", self._kubeconfig)
        self.helm_command = ("helm", self._kubeconfig)
        until(self._is_ready, "kube-apiserver is ready", START_SECONDS_MAX)
        until(lambda: self.request("GET", "/api/v1/namespaces/default"), "the default namespace exists")

    def _is_ready(self) -> bool:
        assert self.process.poll() is None, "kube-apiserver has exited"
        return self._send("GET", "/readyz").read() == b"ok"

    def start_controllers(self, *options: str) -> subprocess.Popen[str]:
        """Start kube-controller-manager, with its default controllers unless `options` selects others."""
        return self._programs.start(
            f"{self._name}-controllers",
            "kube-controller-manager",
            self._kubeconfig,
            "--secure-port=0",
            "--leader-elect=false",  # It would exit if a busy machine delayed the renewal of its lease.
            "--kube-api-qps=200",
            "--kube-api-burst=400",
            "--service-account-private-key-file=accounts.key",
            "--flex-volume-plugin-dir=plugins",
            *options,
        )

    def log(self) -> str:
        return self._programs.log(self._name)

    def kubectl(self, *arguments: str) -> str:
        return self._programs.output(*self.command, *arguments)

    def request(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        """Send a request on the calling thread's connection."""
        return json.load(self._send(method, path, body))

    def put(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Create or update an object with a server-side apply, which is idempotent."""
        return self.request("PATCH", f"{path}?fieldManager=check", body | {"metadata": {"name": path.split("/")[-1]}})

    def items(self, path: str, page: int = 100) -> Iterator[dict[str, Any]]:
        """List a collection in pages."""
        token = None
        while token != "":
            listed = self.request("GET", f"{path}?limit={page}&continue={token or ''}")
            yield from listed["items"]
            token = listed["metadata"].get("continue", "")

    def watch(self, path: str, resource_version: str) -> Iterator[dict[str, Any]]:
        """Yield the events of a collection until the server ends the watch."""
        return map(json.loads, self._send("GET", f"{path}?watch=true&resourceVersion={resource_version}"))

    def _send(self, method: str, path: str, body: object = None) -> HTTPResponse:
        if not hasattr(self._local, "connection"):
            tls = ssl.create_default_context(cafile=self._programs.directory / "certs" / "apiserver.crt")
            self._local.connection = HTTPSConnection("127.0.0.1", self.port, timeout=SECONDS_MAX, context=tls)
            self._programs.cleanup.callback(self._local.connection.close)
        connection = self._local.connection
        content_type = "application/apply-patch+yaml" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content_type}
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
        except (OSError, HTTPException) as error:
            connection.close()
            raise ConnectionError(error) from error
        if response.status >= 400:
            raise RequestFailed(response.status, response.read().decode())
        return response
