"""Keeps names and data on the HTTP port from the callers whom the client port would not serve."""

from collections.abc import Callable, Mapping
from functools import partial
from hashlib import blake2b
from http import HTTPStatus

from ostraka_server.api.http.page_server import Handler, Restricted
from ostraka_server.api.http.pages import PROMETHEUS_TEXT, caller_of, error_page
from ostraka_server.api.http.server import Exchange, Page
from ostraka_server.base.metrics.registry import Metrics
from ostraka_server.services.access.guard import Guard


def closed_to_strangers(pages: Mapping[str, Handler | Restricted], guard: Guard) -> dict[str, Handler | Restricted]:
    """Return the same pages, of which the restricted ones first reject strangers. No new page can omit that check."""

    async def respond(page: Restricted, exchange: Exchange) -> Page:
        rejection = caller_of(exchange, guard).rejection_if_stranger(exchange.path)
        return await page.respond(exchange) if rejection is None else error_page(exchange, rejection)

    return {
        path: Restricted(partial(respond, page)) if isinstance(page, Restricted) else page
        for path, page in pages.items()
    }


def metrics_page(metrics: Metrics, guard: Guard, cluster_id: Callable[[], int]) -> Restricted:
    """Return the handler of /metrics, which serves anyone, but shows the names of queues and prefixes only to clients.

    Others get a pseudonym that is equal on all nodes, because a missing series would silently disable its alerts.
    """

    def pseudonym(name: str) -> str:
        digest = blake2b(name.encode(errors="backslashreplace"), key=cluster_id().to_bytes(8), digest_size=6)
        return f"hidden-{digest.hexdigest()}"

    async def respond(exchange: Exchange) -> Page:
        is_client = not caller_of(exchange, guard).is_stranger
        return Page(HTTPStatus.OK, PROMETHEUS_TEXT, await metrics.exposition(None if is_client else pseudonym))

    return Restricted(respond)
