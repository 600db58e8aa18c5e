"""The paths of the data browser, and the checks that precede every read."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from http import HTTPStatus
from ipaddress import ip_address
from typing import Final

from ostraka.clock import Clock
from ostraka.errors import Compacted
from ostraka.parsing.addresses import host_and_port
from ostraka_server.access.guard import Guard
from ostraka_server.api.http.browser.folders import folder_document
from ostraka_server.api.http.browser.queues import queue_document, queues_document
from ostraka_server.api.http.browser.reader import Reader
from ostraka_server.api.http.browser.text import Document
from ostraka_server.api.http.browser.versions import history_document, key_document, value_document
from ostraka_server.api.http.page_server import Handler, Restricted
from ostraka_server.api.http.pages import access_of, caller_of, error_page, is_from_page, json_page, static_file
from ostraka_server.api.http.server import Exchange, Page
from ostraka_server.calls.errors import RequestFailed, invalid
from ostraka_server.config import Config
from ostraka_server.gateway.gateway import Gateway

_FILES: Final = {"/data": "data.html", "/data.css": "data.css", "/data.js": "data.js", "/values.js": "values.js"}


class _Query:
    """The parameters of a request. A missing one is empty, or 0."""

    def __init__(self, exchange: Exchange) -> None:
        self._values = exchange.query(encoding="latin-1")  # This encoding preserves every byte.

    def __getitem__(self, name: str) -> bytes:
        return self._values.get(name, [""])[0].encode("latin-1")

    @property
    def delimiter(self) -> bytes:
        return self["delimiter"] or b"/"

    def words(self, name: str) -> list[str]:
        return self[name].decode("latin-1").split(",")

    def number(self, name: str) -> int:
        if not re.fullmatch(rb"\d{0,18}", self[name]):
            raise RequestFailed(invalid(f"{name} must be a number of at most 18 digits: correct the address"))
        return int(self[name] or 0)


_View = Callable[[Reader, _Query], Awaitable[Document]]


def data_browser(config: Config, gateway: Gateway, guard: Guard, clock: Clock) -> dict[str, Handler | Restricted]:
    """Return the handlers of the data browser by path. There are none unless the setting `data_browser` is on."""
    if not config.data_browser:
        return {}

    hosts = {"localhost", config.advertise_http.host.lower(), *config.data_browser_hosts}
    endpoint = str(config.advertise_client)
    views: dict[str, _View] = {
        "folder": lambda reader, query: folder_document(
            reader, query["prefix"], query.delimiter, query["from"], query.words("sized")
        ),
        "key": lambda reader, query: key_document(
            reader, endpoint, query["key"], query.delimiter, query.number("since")
        ),
        "history": lambda reader, query: history_document(reader, query["key"], query.number("until")),
        "value": lambda reader, query: value_document(reader, query["key"], query.number("revision")),
        "queues": lambda reader, query: queues_document(reader, query["from"]),
        "queue": lambda reader, query: queue_document(
            reader, endpoint, query["queue"], query.number("running"), query.number("failed")
        ),
    }

    async def respond(view: _View, exchange: Exchange) -> Page:
        problem = _site_problem(exchange, hosts)
        if problem:
            return json_page(HTTPStatus.FORBIDDEN, {"error": problem})

        caller = caller_of(exchange, guard)
        rejection = gateway.rejection or caller.recheck()
        if rejection is not None:
            return error_page(exchange, rejection)

        try:
            document = await view(Reader(gateway, caller, clock), _Query(exchange))
        except RequestFailed as failed:
            return error_page(exchange, failed.reply)
        except Compacted as error:  # Another compaction has overtaken the request, so the page repeats it.
            return json_page(HTTPStatus.SERVICE_UNAVAILABLE, {"error": error.why})
        return json_page(HTTPStatus.OK, document | {"cluster": config.cluster, "access": access_of(caller, guard)})

    return {
        **{path: static_file(name) for path, name in _FILES.items()},
        **{f"/data/{name}.json": Restricted(partial(respond, view)) for name, view in views.items()},
    }


def _site_problem(exchange: Exchange, hosts: Collection[str]) -> str:
    """Return why a request may come from another site in the viewer's browser, or "" if it cannot."""
    forwarded = [host.strip() for value in exchange.header("x-forwarded-host") for host in value.split(",")]
    addresses = [*(exchange.header("host") or [""]), *forwarded]
    for address in addresses:
        if not _is_own(address, hosts):
            return (
                f"the data browser is not served at {address!r}: open it at localhost or an IP address, or add the "
                "host name to the setting data_browser_hosts"
            )

    is_same_origin = (
        is_from_page(exchange)
        and all(origin.partition("://")[2] in addresses for origin in exchange.header("origin"))
        and all(site == "same-origin" for site in exchange.header("sec-fetch-site"))
    )
    return "" if is_same_origin else "only the data browser's own page may send this request: open /data"


def _is_own(address: str, hosts: Collection[str]) -> bool:
    """Return whether an address has one of these host names, or an IP address, which DNS cannot rebind."""
    try:
        host, _ = host_and_port(address, default_port=0)
        if host.lower() not in hosts:
            ip_address(host)  # This raises ValueError for a host name.
    except ValueError:
        return False
    return True
