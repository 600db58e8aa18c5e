"""The status page, which shows an overview of the cluster in a browser. Its files are in `static/`."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from heapq import nlargest
from http import HTTPStatus
from typing import Any, Final

from ostraka._protocol.top import top_document
from ostraka._transport import STATUS
from ostraka._util.clock import Clock
from ostraka.v1.events_pb2 import ClusterEvent
from ostraka.v1.top_pb2 import TopRequest
from ostraka_server.api.http.browser.locks import with_recipes
from ostraka_server.api.http.browser.reader import GatewayReader
from ostraka_server.api.http.page_server import Handler, Restricted
from ostraka_server.api.http.pages import access_of, caller_of, error_page, html_page, json_page, static_file
from ostraka_server.api.http.server import Exchange, Page
from ostraka_server.replica.calls.call import NODE
from ostraka_server.routing.activity.records import printable
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.services.access.guard import ClientCaller, Guard
from ostraka_server.services.events.kinds import redact
from ostraka_server.services.events.log import NoStore
from ostraka_server.services.events.recorder import Recorder
from ostraka_server.services.status.overview import Overview
from ostraka_server.services.status.top import ClusterTop

_FILES: Final = ("status.css", "common.js", "map.js", "status.js")

EVENTS_MAX = 50
"""How many of the latest events the page shows."""

EVENTS_PER_KIND = 5
"""Keeps frequent kinds of events from hiding the others."""

TOP_ROWS: Final = 5

RECIPES_S: Final = 0.8
"""The time for reading the holders and waiters of the recipes."""


async def status_document(overview: Overview, gateway: Gateway, clock: Clock) -> dict[str, Any]:
    """Return the part of /status.json that is the same for every viewer."""
    document: dict[str, Any] = await overview.document()
    reader = GatewayReader(gateway, NODE, clock, RECIPES_S)
    return document | {"locks": await with_recipes(reader, document["locks"])}


def status_page(
    document: Callable[[], Awaitable[dict[str, object]]],
    guard: Guard,
    is_formed: Callable[[], bool],
    recorder: Callable[[], Recorder | None] = lambda: None,
    top: ClusterTop | None = None,
    *,
    has_data_browser: bool = False,
) -> Mapping[str, Handler | Restricted]:
    """Return the handlers of the status page by path. `document` returns the content of /status.json.

    The static files are public, and the data requires the same permission as the Status RPC. `is_formed` returns
    whether the node belongs to a cluster yet. `recorder` returns None until the node serves.
    """

    async def status_json(exchange: Exchange) -> Page:
        caller = caller_of(exchange, guard)
        rejection = caller.admit_rpc(STATUS.path)
        if rejection is None and is_formed() and guard.source.rejection is not None and not caller.is_local_admin:
            rejection = guard.source.rejection  # A node without a policy must not pass on the data of other nodes.
        if rejection is not None:
            return error_page(exchange, rejection)

        access = access_of(caller, guard)
        overview, load = await asyncio.gather(document(), _load(top, caller))
        return json_page(HTTPStatus.OK, overview | load | {"access": access, "events": _events(recorder(), caller)})

    files = {f"/{name}": static_file(name) for name in _FILES}
    return {
        "/": html_page("status.html", has_data_browser=has_data_browser),
        **files,
        "/status.json": Restricted(status_json),
    }


async def _load(top: ClusterTop | None, caller: ClientCaller) -> dict[str, object]:
    if top is None:
        return {}
    report = await top.report(TopRequest(limit=TOP_ROWS), caller)
    return {"top": top_document(report)}


def _events(recorder: Recorder | None, caller: ClientCaller) -> list[dict[str, object]]:
    """Describe the latest events, newest first. During an outage, they include those that are not recorded yet."""
    if recorder is None:
        return []
    try:
        response = recorder.latest(EVENTS_PER_KIND)
    except NoStore:
        return []

    known = [*response.events, *response.unrecorded]
    events = nlargest(EVENTS_MAX, known, key=lambda event: (event.time_ms, event.id))
    if not caller.may_see_users:
        redact(events)
    return [
        {
            "id": event.id,
            "time_ms": event.time_ms,
            "kind": event.kind,
            # A severity that only a newer release knows has no name here, so it is shown as an error.
            "severity": ClusterEvent.Severity.Name(min(event.severity, ClusterEvent.ERROR)).lower(),
            "message": printable(event.message.encode()),
            "user": printable(event.user.encode()),
        }
        for event in events
    ]
