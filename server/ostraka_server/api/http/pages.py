"""The HTTP endpoints /healthz and /readyz, and the parts that the pages for browsers share."""

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from importlib.resources import files
from typing import Final

from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.api.http.page_server import Handler
from ostraka_server.api.http.server import JSON, Exchange, Page
from ostraka_server.routing.activity.records import printable
from ostraka_server.services.access.guard import ClientCaller, Guard
from ostraka_server.services.status.overview import mode_name

PROMETHEUS_TEXT = "text/plain; version=0.0.4; charset=utf-8"

_CONTENT_TYPES: Final = {"html": "text/html", "css": "text/css", "js": "text/javascript"}

_STATUSES: Final[Mapping[int, HTTPStatus]] = {
    Status.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Status.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    Status.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
    Status.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Status.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
}


def probes(problems: Callable[[], Sequence[str]]) -> dict[str, Handler]:
    """Return the handlers of /healthz and /readyz by path. `problems` returns the reasons why the node is not ready."""
    return {"/healthz": healthy, "/readyz": lambda: readiness(problems())}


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


def error_page(exchange: Exchange, rejection: Reply) -> Page:
    """Return the response for a request that has failed with this error."""
    status = _STATUSES.get(rejection.error.code, HTTPStatus.SERVICE_UNAVAILABLE)
    if status is HTTPStatus.UNAUTHORIZED and is_from_page(exchange):
        # After a 401, a browser discards the password that it has sent to a proxy, and prompts for it again.
        return json_page(HTTPStatus.FORBIDDEN, {"error": rejection.error.message, "needs_token": True})
    if status is HTTPStatus.FORBIDDEN and is_from_page(exchange):
        return json_page(status, {"error": rejection.error.message, "needs_permission": True})
    return json_page(status, {"error": rejection.error.message})


def is_from_page(exchange: Exchange) -> bool:
    """Return whether a request has the header that the status page and the data browser send."""
    return bool(exchange.header("ostraka-browser"))


def static_file(name: str) -> Callable[[], Page]:
    """Read a file in `static/`, and return the handler that serves it."""
    content_type = _CONTENT_TYPES[name.rpartition(".")[2]]
    content = (files(__package__) / "static" / name).read_bytes()
    return partial(Page, HTTPStatus.OK, f"{content_type}; charset=utf-8", content)


def html_page(name: str, *, has_data_browser: bool) -> Callable[[], Page]:
    """Return the handler of a page in `static/`, without the links to the data browser if that is off."""
    page = static_file(name)()
    if not has_data_browser:
        page = page._replace(body=page.body.replace(b'id="data-links"', b'id="data-links" hidden'))
    return lambda: page


def caller_of(exchange: Exchange, guard: Guard) -> ClientCaller:
    """Return the client of a request, who is identified by a token or a certificate.

    `Ostraka-Token` takes precedence over `Authorization`, which a proxy may use for its own login.
    """
    from_token_header = [f"Bearer {token}" for token in exchange.header("ostraka-token")]
    authorization = from_token_header or exchange.header("authorization")
    return guard.caller(exchange.peer.credentials(authorization))


def access_of(caller: ClientCaller, guard: Guard) -> dict[str, object]:
    """Describe the mode of access control and the viewer's user."""
    mode = guard.source.policy.mode
    user = printable(caller.name.encode()) if mode else ""
    return {"mode": mode_name(mode), "user": user or None}
