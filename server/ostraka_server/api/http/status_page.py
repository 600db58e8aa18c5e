"""The status page, which shows an overview of the cluster in a browser. Its files are in `static/`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from importlib.resources import files
from typing import Final

from ostraka.errors import Status
from ostraka.transport import STATUS
from ostraka_server.access.guard import Credentials, Guard
from ostraka_server.api.http.page_server import Handler, Restricted
from ostraka_server.api.http.pages import json_page
from ostraka_server.api.http.server import Page
from ostraka_server.status.overview import mode_name, printable

_FILES: Final = {
    "/": ("status.html", "text/html; charset=utf-8"),
    "/status.css": ("status.css", "text/css; charset=utf-8"),
    "/map.js": ("map.js", "text/javascript; charset=utf-8"),
    "/status.js": ("status.js", "text/javascript; charset=utf-8"),
}

_STATUSES: Final[Mapping[int, HTTPStatus]] = {
    Status.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
    Status.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Status.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
}


def status_page(
    document: Callable[[], Awaitable[dict[str, object]]], guard: Guard, is_formed: Callable[[], bool]
) -> Mapping[str, Handler | Restricted]:
    """Return the handlers of the status page by path. `document` returns the content of /status.json.

    The static files are public, and the data requires the same permission as the Status RPC. `is_formed` returns
    whether the node belongs to a cluster yet.
    """

    async def status_json(credentials: Credentials) -> Page:
        caller = guard.caller(credentials)
        rejection = caller.check_rpc(STATUS.path)
        if rejection is None and is_formed() and guard.source.rejection is not None and not caller.is_local_admin:
            rejection = guard.source.rejection  # A node without a policy must not pass on the data of other nodes.
        if rejection is not None:
            status = _STATUSES.get(rejection.error.code, HTTPStatus.SERVICE_UNAVAILABLE)
            return json_page(status, {"error": rejection.error.message})
        mode = guard.source.policy.mode
        user = printable(caller.name.encode()) if mode else ""
        return json_page(HTTPStatus.OK, await document() | {"access": {"mode": mode_name(mode), "user": user or None}})

    static = files(__package__) / "static"
    pages: dict[str, Handler | Restricted] = {
        path: partial(Page, HTTPStatus.OK, kind, (static / name).read_bytes()) for path, (name, kind) in _FILES.items()
    }
    pages["/status.json"] = Restricted(status_json)
    return pages
