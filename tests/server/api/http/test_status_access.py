"""Access control for the status page's data, and the information that the public paths reveal."""

import json
from types import SimpleNamespace
from typing import Any

import pytest

from ostraka._protocol import tokens
from ostraka._util.clock import BootClock, SystemWallClock
from ostraka.v1.access_pb2 import ACCESS_AUDIT, ACCESS_OFF, ACCESS_ON, MONITOR, AccessGrant, Role, Token, User
from ostraka_server.api.admin.methods import AUDIENCES
from ostraka_server.api.http.page_server import PageServer
from ostraka_server.api.http.status_page import status_page
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.services.access.audit import AuditLog
from ostraka_server.services.access.guard import Guard
from ostraka_server.services.access.policy import Policy
from tests.rigs.node.metered import MeteredNode
from tests.server.api.http.client import respond
from tests.server.base.metrics.rendering import rendered

NAME = "<b>Zoë\n"
WATCHER, SHOP, UNKNOWN = (digit * 64 for digit in "123")
USERS = {
    NAME: User(name=NAME, roles=["watch"], certificates=["grafana"], tokens=[Token(hash=tokens.hash_of(WATCHER))]),
    "shop": User(name="shop", tokens=[Token(hash=tokens.hash_of(SHOP))]),
}
ROLES: Any = {"watch": Role(name="watch", grants=[AccessGrant(permission=MONITOR)])}
STALE = Condition.LOADING.reply("the policy is too stale")


def get(
    *headers: str, policy: Policy, path: str = "/status.json", rejection: Any = None, formed: bool = True, **extra: Any
) -> tuple[int, bytes]:
    """Return the status and the whole response. `extra` describes the connection, as asyncio's transports do."""

    async def document() -> dict[str, object]:
        return {"locks": "secret"}

    clock = BootClock()
    source: Any = SimpleNamespace(policy=policy, rejection=rejection, listeners=[], cluster=1)
    guard = Guard(source, AuditLog(clock), clock, SystemWallClock(), audiences=AUDIENCES)
    pages = status_page(document, guard, lambda: formed)
    response = respond(PageServer(pages, clock), "\r\n".join((f"GET {path} HTTP/1.1", *headers)).encode(), **extra)
    status = int(response.split()[1])
    assert (b"secret" in response) == (status == 200 and path.startswith("/status.json"))
    assert not any(token.encode() in response for token in (WATCHER, SHOP, UNKNOWN))
    return status, response


ON = Policy(1, ACCESS_ON, USERS, ROLES)
BEARER = f"authorization:  Bearer {WATCHER}"
REMOTE = {"peername": ("192.0.2.1", 5000)}
CERTIFIED = REMOTE | {"ssl_object": object(), "peercert": {"subjectAltName": (("DNS", "grafana"),)}}


@pytest.mark.parametrize(
    ("headers", "connection", "expected"),
    [
        ((), {}, 401),
        ((BEARER,), {}, 200),
        ((f"Authorization: Bearer {SHOP}",), {}, 403),
        ((f"Authorization: Bearer {UNKNOWN}",), {}, 401),
        (("Authorization: Basic é",), {}, 401),
        ((BEARER, BEARER), {}, 401),
        (("Authorization: Basic b3BzOnB3", f"Ostraka-Token: {WATCHER}"), {}, 200),
        ((BEARER, f"Ostraka-Token: {UNKNOWN}"), CERTIFIED, 401),
        ((f"Ostraka-Token: {WATCHER}",), REMOTE, 401),
        (("Ostraka-Browser: 1",), {}, 403),
        ((f"Cookie: token={WATCHER}",), {"path": f"/status.json?token={WATCHER}"}, 401),
        ((BEARER,), REMOTE, 401),
        ((BEARER,), REMOTE | {"ssl_object": object()}, 200),
        ((BEARER,), {"peername": ("::ffff:127.0.0.1", 5000, 0, 0)}, 200),
        ((BEARER,), {"peername": ("::ffff:192.0.2.1", 5000, 0, 0)}, 401),
        ((), CERTIFIED, 200),
        ((f"Authorization: Bearer {UNKNOWN}",), CERTIFIED, 401),
        ((), {"path": "/"}, 200),
    ],
)
def test_the_data_needs_the_monitor_permission(headers: tuple[str], connection: dict[str, Any], expected: int) -> None:
    status, response = get(*headers, policy=ON, **connection)
    assert status == expected
    assert (b"\r\nWWW-Authenticate: Bearer" in response) == (status == 401)


def test_the_data_names_the_mode_and_the_user() -> None:
    def access(mode: Any, *headers: str) -> object:
        return json.loads(get(*headers, policy=Policy(1, mode, USERS, ROLES))[1].partition(b"\r\n\r\n")[2])["access"]

    assert access(ACCESS_ON, BEARER) == {"mode": "on", "user": "<b>Zoë\\n"}
    assert access(ACCESS_AUDIT) == {"mode": "audit", "user": None}
    assert access(ACCESS_OFF, BEARER) == {"mode": "off", "user": None}


def test_a_node_without_a_current_policy_shows_nothing_of_its_cluster() -> None:
    for policy in ON, Policy():
        status, response = get(BEARER, policy=policy, rejection=STALE)
        assert (status, b"too stale" in response) == (503, True)
    assert get(policy=Policy(), rejection=STALE, formed=False)[0] == 200


@pytest.mark.deep
def test_the_metrics_show_the_policy_but_no_user() -> None:
    node = MeteredNode()
    node.access.rejection = STALE
    node.audit.denied("shop", "192.0.2.1:1", "put", None, enforced=False)
    lines = rendered(node.metrics).splitlines()
    assert {
        'ostraka_access_mode{mode="off"} 1.0',
        'ostraka_access_mode{mode="on"} 0.0',
        "ostraka_access_stale 1.0",
        'ostraka_access_denials_total{enforced="false"} 1.0',
        'ostraka_access_denials_total{enforced="true"} 0.0',
        "ostraka_access_token_expiry_timestamp_seconds 8.796093022208e+09",
    } <= set(lines)
    assert not [line for line in lines if "shop" in line]
