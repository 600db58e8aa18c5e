"""While access control is not on, every RPC and every page with names rejects the callers that a node does not know."""

from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client.core import GaugeMetricFamily

from ostraka._protocol import tokens
from ostraka._util.clock import BootClock, SystemWallClock
from ostraka.errors import Status
from ostraka.v1.access_pb2 import ACCESS_AUDIT, ACCESS_OFF, ACCESS_ON, Token, User
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.api.admin.methods import AUDIENCES
from ostraka_server.api.http.page_server import PageServer, Restricted
from ostraka_server.api.http.server import Page
from ostraka_server.api.http.strangers import closed_to_strangers, metrics_page
from ostraka_server.base.config import Address, Config, Tls
from ostraka_server.base.metrics.registry import Metric, Metrics
from ostraka_server.node.endpoints import LISTEN_SETTINGS
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call
from ostraka_server.rules.commands.table import PUT
from ostraka_server.services.access.audit import AuditLog
from ostraka_server.services.access.credentials import Credentials
from ostraka_server.services.access.guard import Guard
from ostraka_server.services.access.permissions import Audience
from ostraka_server.services.access.policy import Policy
from ostraka_server.services.access.strangers import Admission
from tests.rigs.clocks import ManualClock
from tests.server.api.http.client import respond

SHOP, EMERGENCY, UNKNOWN = (digit * 64 for digit in "123")
USERS = {"shop": User(name="shop", tokens=[Token(hash=tokens.hash_of(SHOP))])}
EXCHANGE = "/ostraka.v1.Exchange/Exchange"

TLS = Tls(cert=Path("n1.crt"), key=Path("n1.key"), ca=Path("ca.crt"))
DEFAULT = Config(
    cluster="c", node="n1", data_dir=Path("n1"), join=(Address("db2", 1),), listen_client=Address("db1", 2), tls=TLS
)
MUTUAL = replace(DEFAULT, tls=replace(TLS, client_ca=Path("client-ca.crt")))
OPEN = replace(DEFAULT, require_tls=False)


@pytest.fixture
def new_guard(tmp_path: Path) -> Any:
    def new_guard(config: Config, mode: Any = ACCESS_OFF) -> Guard:
        (tmp_path / "token").write_text(EMERGENCY)
        source: Any = SimpleNamespace(policy=Policy(1, mode, USERS, {}), rejection=None, doubt=None, listeners=[])
        source.cluster = 7
        clock = ManualClock()
        admission = Admission.of(config)
        return Guard(
            source, AuditLog(clock), clock, SystemWallClock(), tmp_path / "token", AUDIENCES, admission=admission
        )

    return new_guard


def remote(token: str = "", **connection: bool) -> Credentials:
    return Credentials([f"Bearer {token}"] if token else [], is_private=True, peer="192.0.2.1:5000", **connection)


def rejected_rpcs(guard: Guard, credentials: Credentials) -> set[str]:
    replies = {method: guard.caller(credentials).open(method) for method in AUDIENCES}
    assert {reply.error.code for reply in replies.values() if reply is not None} <= {Status.UNAUTHENTICATED}
    return {method for method, reply in replies.items() if reply is not None}


@pytest.mark.parametrize("mode", [ACCESS_OFF, ACCESS_AUDIT])
@pytest.mark.parametrize("token", ["", UNKNOWN, "malformed"])
def test_a_stranger_may_call_only_what_needs_no_credentials(new_guard: Any, mode: Any, token: str) -> None:
    private = {method for method, audience in AUDIENCES.items() if audience is not Audience.ANYONE}
    assert rejected_rpcs(new_guard(DEFAULT, mode), remote(token)) == private
    assert rejected_rpcs(new_guard(OPEN, mode), remote(token)) == set()


@pytest.mark.parametrize("mode", [ACCESS_OFF, ACCESS_AUDIT])
@pytest.mark.parametrize("known", [remote(SHOP), remote(EMERGENCY), remote(has_certificate=True)])
def test_a_known_caller_may_call_everything(new_guard: Any, mode: Any, known: Credentials) -> None:
    assert rejected_rpcs(new_guard(DEFAULT, mode), known) == set()


@pytest.mark.parametrize("setting", LISTEN_SETTINGS)
def test_a_stranger_is_rejected_at_the_only_port_that_other_hosts_can_reach(new_guard: Any, setting: str) -> None:
    local = Config(cluster="c", node="n1", data_dir=Path("n1"), join=DEFAULT.join, tls=TLS)
    guard = new_guard(replace(local, **{setting: Address("db1", 2)}))
    assert get(guard, "/data", "", REMOTE).split()[1] == b"401"
    if setting in ("listen_replica", "listen_http"):  # These two ports serve no RPCs to clients.
        assert get(guard, "/data", "", LOCAL).split()[1] == b"200"
        assert not rejected_rpcs(guard, remote(is_local=True))
    else:  # A local caller may be a proxy.
        assert get(guard, "/data", "", LOCAL).split()[1] == b"401"
        private = rejected_rpcs(new_guard(DEFAULT), remote())
        assert rejected_rpcs(guard, remote()) == rejected_rpcs(guard, remote(is_local=True)) == private


def test_the_error_names_the_remedies(new_guard: Any) -> None:
    message = new_guard(DEFAULT).caller(remote(UNKNOWN)).open(EXCHANGE).error.message
    for part in "the token is unknown", "tls.client_ca", "access.admin_token_file", "require_tls = false":
        assert part in message


def test_the_error_of_a_node_with_a_client_ca_does_not_suggest_to_open_it(new_guard: Any) -> None:
    message = new_guard(MUTUAL).caller(remote()).rejection_if_stranger("page").error.message
    assert "a certificate from tls.client_ca" in message and "require_tls" not in message


def test_a_rejected_stranger_is_audited(new_guard: Any, caplog: pytest.LogCaptureFixture) -> None:
    new_guard(DEFAULT).caller(remote(UNKNOWN)).open(EXCHANGE)
    assert caplog.messages == ["authentication failed"]


def test_a_node_with_an_outdated_policy_lets_a_caller_with_a_token_retry(new_guard: Any) -> None:
    guard = new_guard(DEFAULT)
    guard.source.rejection = errors.loading()
    assert guard.caller(remote(UNKNOWN)).open(EXCHANGE) is guard.source.rejection
    assert guard.caller(remote()).open(EXCHANGE).error.code == Status.UNAUTHENTICATED
    assert guard.caller(remote(EMERGENCY)).open("/ostraka.v1.Cluster/Init") is None


def test_a_node_without_data_lets_a_caller_with_a_token_try_another(new_guard: Any) -> None:
    guard = new_guard(DEFAULT)
    guard.source.cluster = 0
    assert guard.caller(remote(UNKNOWN)).open(EXCHANGE).error.code == Status.UNAVAILABLE
    assert guard.caller(remote(UNKNOWN)).open("/ostraka.v1.Cluster/Init").error.code == Status.UNAUTHENTICATED
    assert rejected_rpcs(guard, remote()) and not rejected_rpcs(guard, remote(EMERGENCY))


@pytest.mark.parametrize("mode", [ACCESS_OFF, ACCESS_ON])
def test_the_rejection_of_an_unknown_token_names_the_cluster(new_guard: Any, mode: Any) -> None:
    assert new_guard(DEFAULT, mode).caller(remote(UNKNOWN)).open(EXCHANGE).error.detail.cluster == 7


def test_a_stream_that_a_token_has_opened_counts_once_when_its_user_is_looked_up(new_guard: Any) -> None:
    guard = new_guard(DEFAULT)
    caller = guard.caller(remote(SHOP))
    usage = guard.authenticator.authenticate(remote(SHOP), guard.source.policy, False).identity.usage
    assert caller.open(EXCHANGE, is_stream=True) is None
    assert (caller.name, usage.streams) == ("shop", 1)
    caller.close()
    assert usage.streams == 0


@pytest.mark.parametrize("mode", [ACCESS_OFF, ACCESS_AUDIT])
@pytest.mark.parametrize("is_local", [False, True])
def test_a_stream_ends_with_the_token_without_which_its_caller_is_a_stranger(
    new_guard: Any, mode: Any, is_local: bool
) -> None:
    guard = new_guard(DEFAULT, mode)
    caller = guard.caller(remote(SHOP, is_local=is_local))
    assert caller.open(EXCHANGE, is_stream=True) is None
    put = Command(put={"key": b"k"})

    def outcomes() -> list[Any]:
        replies = (
            caller.admit(Call(put.SerializeToString(), put, 1.0, lambda _: None)),
            caller.admit_request(PUT, put.put),
            caller.admit_needs("put", [], put.put),
            caller.recheck(PUT, put.put),
        )
        return [reply and reply.error.code for reply in replies]

    assert outcomes() == [None] * 4
    guard.source.policy = Policy(2, mode, {"shop": User(name="shop")}, {})
    assert outcomes() == [Status.UNAUTHENTICATED] * 4


LOCAL = {"peername": ("127.0.0.1", 5000), "ssl_object": object()}
REMOTE = {"peername": ("192.0.2.1", 5000), "ssl_object": object()}
CERTIFIED = REMOTE | {"peercert": {"subject": ()}}


def get(guard: Guard, path: str, token: str, connection: dict[str, Any]) -> bytes:
    async def secret(exchange: object) -> Page:
        return Page(HTTPStatus.OK, "text/plain", b"secret")

    metrics = Metrics()
    depth: Metric[int] = Metric(GaugeMetricFamily, "depth", "The depth.", lambda jobs: jobs)
    metrics.show_each([depth], ("queue",), lambda: {("secret",): 7}, are_names=True)
    pages = closed_to_strangers({"/data": Restricted(secret)}, guard)
    pages["/metrics"] = metrics_page(metrics, guard, lambda: 1)
    request = f"GET {path} HTTP/1.1" + (f"\r\nAuthorization: Bearer {token}" if token else "")
    return respond(PageServer(pages, BootClock()), request.encode(), **connection)


@pytest.mark.parametrize(
    ("config", "token", "connection", "is_served"),
    [
        (DEFAULT, "", LOCAL, False),
        (DEFAULT, "", REMOTE, False),
        (DEFAULT, UNKNOWN, REMOTE, False),
        (DEFAULT, SHOP, REMOTE, True),
        (MUTUAL, "", LOCAL, False),
        (MUTUAL, "", CERTIFIED, True),
        (MUTUAL, EMERGENCY, REMOTE, True),
        (replace(MUTUAL, require_tls=False), "", REMOTE, False),
        (OPEN, "", REMOTE, True),
    ],
)
def test_pages_and_metrics_show_names_only_to_known_callers(
    new_guard: Any, config: Config, token: str, connection: dict[str, Any], is_served: bool
) -> None:
    page, metrics = (get(new_guard(config), path, token, connection) for path in ("/data", "/metrics"))
    assert page.split()[1] == (b"200" if is_served else b"401")
    assert (b"secret" in page) == (b"secret" in metrics) == is_served
    assert b'"} 7.0' in metrics, "the series must remain, for its alerts"
    assert b"text/plain; version=0.0.4; charset=utf-8" in metrics


@pytest.mark.parametrize(("token", "is_shown"), [("", False), (SHOP, True)])
def test_in_mode_on_metrics_show_names_only_to_users(new_guard: Any, token: str, is_shown: bool) -> None:
    assert (b"secret" in get(new_guard(OPEN, ACCESS_ON), "/metrics", token, LOCAL)) == is_shown
