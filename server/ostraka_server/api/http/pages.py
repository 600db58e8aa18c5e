"""The HTTP endpoints /metrics, /healthz and /readyz."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus

from ostraka_server.api.http.server import Handler, Page
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.status.readiness import shard_problems

PROMETHEUS_TEXT = "text/plain; version=0.0.4; charset=utf-8"


def pages(
    gateway: Gateway, metrics: Callable[[], bytes], link_problems: Callable[[], Sequence[str]]
) -> dict[str, Handler]:
    """Return the pages by path. `metrics` returns Prometheus's text format; `link_problems` is `Links.problems`."""
    return {
        "/metrics": lambda: Page(HTTPStatus.OK, PROMETHEUS_TEXT, metrics()),
        "/healthz": healthy,
        "/readyz": lambda: readiness(gateway, link_problems),
    }


def healthy() -> Page:
    """Return 200. This shows only that the process is alive and its event loop is running."""
    return _json(HTTPStatus.OK, {"alive": True})


def readiness(gateway: Gateway, link_problems: Callable[[], Sequence[str]]) -> Page:
    """Return 200 if every group can serve here and the links to the other nodes work, or 503 with the reasons."""
    router = gateway.router
    if gateway.rejection is not None:
        missing = [gateway.rejection.error.message]
    else:
        assert router is not None, "only a gateway with a router refuses nothing"
        missing = [*shard_problems(router.groups), *link_problems()]
    status = HTTPStatus.SERVICE_UNAVAILABLE if missing else HTTPStatus.OK
    return _json(status, {"ready": not missing, "missing": missing})


def _json(status: HTTPStatus, document: Mapping[str, object]) -> Page:
    return Page(status, "application/json", json.dumps(document).encode() + b"\n")
