"""The HTTP endpoints /metrics, /healthz and /readyz."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus

from ostraka_server.api.http.page_server import Handler
from ostraka_server.api.http.server import JSON, Page

PROMETHEUS_TEXT = "text/plain; version=0.0.4; charset=utf-8"


def pages(metrics: Callable[[], bytes], problems: Callable[[], Sequence[str]]) -> dict[str, Handler]:
    """Return the HTTP handlers for /metrics, /healthz and /readyz, by path.

    `metrics` returns Prometheus text, and `problems` returns the reasons why the node is not ready.
    """
    return {
        "/metrics": lambda: Page(HTTPStatus.OK, PROMETHEUS_TEXT, metrics()),
        "/healthz": healthy,
        "/readyz": lambda: readiness(problems()),
    }


def healthy() -> Page:
    """Return the response for /healthz, which is always HTTP 200.

    It shows only that the node's event loop is running.
    """
    return json_page(HTTPStatus.OK, {"alive": True})


def readiness(missing: Sequence[str]) -> Page:
    """Return the response for /readyz: HTTP 200 if the node is ready, or 503 with the reasons in `missing`."""
    status = HTTPStatus.SERVICE_UNAVAILABLE if missing else HTTPStatus.OK
    return json_page(status, {"ready": not missing, "missing": missing})


def json_page(status: HTTPStatus, document: Mapping[str, object]) -> Page:
    """Return a response with one line of JSON."""
    return Page(status, JSON, json.dumps(document).encode() + b"\n")
