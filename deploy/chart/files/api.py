"""A minimal client of the Kubernetes API, for programs that run in a pod."""

import json
import os
import ssl
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S = 30


class ApiError(Exception):
    """A request has failed. `status` is its HTTP status, or 0 if there was no response."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


def https(host: str, port: int, ca: str | Path) -> HTTPSConnection:
    """Return a connection that trusts only `ca`."""
    # The default context of Python 3.13 is stricter, and rejects the CAs of some Kubernetes clusters.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ca)
    return HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)


class Api:
    """The objects in the pod's namespace, accessed with its service account."""

    def __init__(self) -> None:
        self.namespace = (ACCOUNT / "namespace").read_text().strip()

    def request(self, method: str, path: str, body: object = None, group: str = "api/v1") -> Any:
        """Send a request for a path such as `secrets/NAME`, and return the response. Raises ApiError."""
        host = os.environ["KUBERNETES_SERVICE_HOST"]
        connection = https(host, int(os.environ["KUBERNETES_SERVICE_PORT"]), ACCOUNT / "ca.crt")
        token = (ACCOUNT / "token").read_text().strip()  # The kubelet replaces the token before it expires.
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        content = None if body is None else json.dumps(body)

        try:
            connection.request(method, f"/{group}/namespaces/{self.namespace}/{path}", content, headers)
            response = connection.getresponse()
            text = response.read().decode()
        except (OSError, HTTPException) as error:
            raise ApiError(f"the Kubernetes API at {host} does not respond: {error}") from error
        finally:
            connection.close()

        if response.status >= 400:
            is_json = response.getheader("Content-Type") == "application/json"
            raise ApiError(f"{method} {path}: {json.loads(text)['message'] if is_json else text}", response.status)
        return json.loads(text)
