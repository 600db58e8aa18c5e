"""The status page, which shows an overview of the cluster in a browser. Its files are in `static/`."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from importlib.resources import files
from typing import Final

from ostraka_server.api.http.server import Handler, Page

_FILES: Final = {
    "/": ("status.html", "text/html; charset=utf-8"),
    "/status.css": ("status.css", "text/css; charset=utf-8"),
    "/map.js": ("map.js", "text/javascript; charset=utf-8"),
    "/status.js": ("status.js", "text/javascript; charset=utf-8"),
}


def status_page(document: Callable[[], Awaitable[object]]) -> Mapping[str, Handler]:
    """Return the handlers of the status page by path. `document` returns the content of /status.json."""

    async def status_json() -> Page:
        return Page(HTTPStatus.OK, "application/json", json.dumps(await document()).encode())

    static = files(__package__) / "static"
    pages: dict[str, Handler] = {
        path: partial(Page, HTTPStatus.OK, kind, (static / name).read_bytes()) for path, (name, kind) in _FILES.items()
    }
    pages["/status.json"] = status_json
    return pages
