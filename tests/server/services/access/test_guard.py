"""Authentication and authorization of commands and RPCs, and what happens when the policy changes."""

import logging
from pathlib import Path

import pytest

from ostraka.v1.access_pb2 import ACCESS_AUDIT, ACCESS_OFF, ACCESS_ON, ADMIN, MONITOR, WRITE
from ostraka.v1.common_pb2 import INVALID, NOT_READY, PERMISSION_DENIED, UNAUTHENTICATED
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call
from ostraka_server.services.access.credentials import Credentials
from ostraka_server.services.access.guard import NODE
from ostraka_server.services.access.policy import Policy
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.server.services.access.guarded_node import GuardedNode, put, token_of, watch

STATUS, SPLIT, SHARDS = (f"/ostraka.v1.Cluster/{name}" for name in ("Status", "Split", "Shards"))
BEARER = f"Bearer {token_of('a')}"


def reason_of(rejection: Reply | None) -> int:
    return 0 if rejection is None else rejection.error.detail.reason


@pytest.mark.parametrize(
    ("headers", "is_private", "why"),
    [
        ([""], True, "malformed"),
        ([token_of("a")], True, "malformed"),
        ([f"Basic {token_of('a')}"], True, "malformed"),
        ([BEARER + "\n"], True, "malformed"),
        ([BEARER + "é"], True, "malformed"),
        ([BEARER + "x" * 10_000], True, "malformed"),
        ([BEARER, BEARER], True, "several"),
        ([BEARER + "x"], True, "unknown"),
        ([BEARER], False, "without TLS"),
    ],
    ids=range(9),
)
@virtual_time
async def test_a_bad_token_is_rejected_unquoted_and_never_falls_back_to_the_certificate(
    clock: VirtualClock, caplog: pytest.LogCaptureFixture, headers: list[str], is_private: bool, why: str
) -> None:
    node = GuardedNode(clock)
    credentials = Credentials(headers, ["a.example"], is_private=is_private, peer="192.0.2.1:5000")
    (reply,) = node.send(node.guard.caller(credentials), put(b"a/1"))
    assert (reply.error.detail.reason, reply.error.detail.surely_not_done) == (UNAUTHENTICATED, True)
    assert why in reply.error.message
    assert caplog.records
    assert "secret" not in f"{reply} {credentials!r} {[vars(record) for record in caplog.records]}"


@virtual_time
async def test_a_certificate_must_identify_exactly_one_user(clock: VirtualClock) -> None:
    guard = GuardedNode(clock).guard
    certificates = [["a.example", "other"], ["a.example", "b.example"], ["n1"], []]
    assert [guard.caller(Credentials((), names)).name for names in certificates] == ["a", "", "", ""]


@virtual_time
async def test_a_denial_names_the_user_the_permission_and_the_range(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    (reply,) = node.send(node.caller("a"), Command(delete={"key": b"b/", "range_end": b"b0"}), forwarded=True)
    assert reply.error.detail.reason == PERMISSION_DENIED
    assert 'user "a" lacks the permission write on the prefix "b/"' in reply.error.message


@pytest.mark.parametrize(
    "batch",
    [
        Command(puts={"keys": [b"a/1", b"b/1"], "values": [b"", b""]}),
        Command(gets={"keys": [b"a/1", b"b/1"]}),
        Command(batch={"commands": [put(b"a/1"), put(b"b/1")]}),
        Command(txns={"txns": [{"then": [{"put": {"key": key}}]} for key in (b"a/1", b"b/1")]}),
        Command(cross_shard_txns={"txns": [{"then": [{"put": {"key": key}}]} for key in (b"a/1", b"b/1")]}),
    ],
    ids=lambda batch: batch.WhichOneof("request"),
)
@virtual_time
async def test_a_batch_with_a_denied_member_is_invalid_and_has_no_effect(clock: VirtualClock, batch: Command) -> None:
    node = GuardedNode(clock)
    assert node.reason(node.caller("a"), batch) == INVALID
    assert not node.send(NODE, Command(get={"key": b"a/1"}))[0].get.HasField("kv")


@virtual_time
async def test_each_rpc_needs_its_audience_and_an_unlisted_one_is_denied(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    node.set_user("admin", may=(ADMIN,))
    methods = "/grpc.health.v1.Health/Check", SHARDS, STATUS, SPLIT, "/ostraka.v1.Cluster/New"
    reasons = {
        user: [reason_of(node.caller(user).admit_rpc(method)) for method in methods] for user in (None, "a", "admin")
    }
    assert reasons == {
        None: [0, *[UNAUTHENTICATED] * 4],
        "a": [0, 0, *[PERMISSION_DENIED] * 3],
        "admin": [0, 0, 0, 0, PERMISSION_DENIED],
    }
    assert node.audit.admin_operations == 1


@virtual_time
async def test_mode_off_checks_no_credentials_until_the_mode_is_turned_on(clock: VirtualClock) -> None:
    node, reads = GuardedNode(clock), list[str]()
    node.set_mode(ACCESS_OFF)

    def read() -> Credentials:
        reads.append(BEARER)
        return Credentials([BEARER], is_private=True)

    caller = node.guard.caller(read)
    assert (caller.open(SPLIT), caller.admit(Call(b"", put(b"b/1"), 0.0, lambda _: None)), reads) == (None, None, [])
    # The sample of requests reads them once, for the address, and identifies no user.
    assert [node.reason(caller, put(b"b/1")) for _ in range(2)] == [0, 0]
    assert (reads, caller.origin(0)) == ([BEARER], ("", ""))
    node.set_mode(ACCESS_ON)
    assert [node.reason(caller, put(key)) for key in (b"a/1", b"b/1")] == [0, PERMISSION_DENIED]


@virtual_time
async def test_mode_audit_logs_and_allows(clock: VirtualClock, caplog: pytest.LogCaptureFixture) -> None:
    node = GuardedNode(clock)
    node.set_user("a", operations_per_s=1)
    node.set_mode(ACCESS_AUDIT)
    with caplog.at_level(logging.WARNING, "ostraka.audit"):
        assert [node.reason(node.caller(user), put(b"b/1")) for user in ("a", "a", None)] == [0, 0, 0]
    assert caplog.messages == ["would deny a request", "would deny a request", "authentication would fail"]


@virtual_time
async def test_a_long_poll_ends_when_its_permission_is_revoked_and_others_continue(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    of_a, of_b = node.send(node.caller("a"), watch(b"a/1")), node.send(node.caller("b"), watch(b"b/1"))
    node.set_user("a", may=(WRITE,))
    assert ([reason_of(reply) for reply in of_a], of_b, node.gateway.watches) == ([PERMISSION_DENIED], [], 1)


@virtual_time
async def test_a_long_poll_is_checked_again_before_its_reply(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    replies = node.send(node.caller("a"), watch(b"a/1"))
    node.source.listeners.clear()
    node.remove_user("a")
    node.send(NODE, put(b"a/1"))
    await clock.sleep(1)
    assert [reason_of(reply) for reply in replies] == [UNAUTHENTICATED]


@virtual_time
async def test_a_token_that_expires_ends_its_long_polls_and_admits_nothing_more(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    node.set_user("a", ttl_s=3)
    caller = node.caller("a")
    replies = node.send(caller, watch(b"a/1"))
    await clock.sleep(2.99)
    assert not replies
    await clock.sleep(0.02)
    assert "expired" in replies[0].error.message
    assert node.reason(caller, put(b"a/1")) == UNAUTHENTICATED


@virtual_time
async def test_a_clock_that_was_ahead_neither_keeps_a_token_expired_nor_lets_its_long_poll_last(
    clock: VirtualClock,
) -> None:
    node = GuardedNode(clock)
    node.set_user("a", ttl_s=10)
    caller, true_ms = node.caller("a"), node.unix_ms
    replies = node.send(caller, watch(b"a/1"))
    node.unix_ms = lambda: true_ms() + 3_600_000
    await clock.sleep(1.1)
    assert "expired" in replies[0].error.message
    del node.unix_ms
    replies = node.send(caller, watch(b"a/1"))
    await clock.sleep(8.8)
    assert not replies
    await clock.sleep(0.2)
    assert "expired" in replies[0].error.message


@virtual_time
async def test_a_client_cannot_choose_the_user_of_its_command(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    command = Command(grant={"lease": 7, "ttl_ms": 5000}, actor={"user": "b", "admin": True}).SerializeToString()
    for mode, user in ((ACCESS_ON, "a"), (ACCESS_OFF, "")):
        node.set_mode(mode)
        call = node.gateway.submit(command, 0, lambda _: None, forwarded=True, caller=node.caller("a"))
        assert call is not None
        actor = Command.FromString(call.command).actor
        assert (actor.user, actor.admin) == (user, False)


@virtual_time
async def test_a_stale_node_serves_only_its_admin_token(clock: VirtualClock, tmp_path: Path) -> None:
    (path := tmp_path / "admin.token").write_text(token_of("root") + "\n")
    node = GuardedNode(clock, path)
    node.set_user("a", may=(WRITE, MONITOR, ADMIN))
    replies = node.send(node.caller("a"), watch(b"a/1"))
    node.set_rejection(errors.loading())
    assert [reason_of(reply) for reply in replies] == [NOT_READY]
    users = "a", "new", "root"
    assert [node.reason(node.caller(user), put(b"a/1")) for user in users] == [NOT_READY, NOT_READY, 0]
    assert [reason_of(node.caller(user).admit_rpc(STATUS)) for user in users] == [NOT_READY, NOT_READY, 0]


@virtual_time
async def test_a_node_without_a_policy_reports_its_status_and_serves_no_data(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    node.source.policy, node.source.rejection = Policy(), errors.loading()
    caller = node.caller(None)
    assert [reason_of(caller.admit_rpc(method)) for method in (STATUS, SHARDS, SPLIT)] == [0, NOT_READY, NOT_READY]
    assert node.reason(caller, Command(get={"key": b"k"})) == NOT_READY


@virtual_time
async def test_the_admin_token_file_may_appear_change_and_disappear(clock: VirtualClock, tmp_path: Path) -> None:
    path = tmp_path / "admin.token"
    node = GuardedNode(clock, path)
    assert not node.caller("root").is_admin
    path.write_text(token_of("root"))
    node.guard.admin_token.reload()
    caller = node.caller("root")
    assert node.reason(caller, put(b"k")) == 0
    path.write_text("")
    node.guard.admin_token.reload()
    assert node.reason(caller, put(b"k")) == UNAUTHENTICATED


@virtual_time
async def test_only_a_bare_position_is_exempt_from_read_and_it_reveals_nothing(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    for key in (b"b/1", b"b/2"):
        node.send(NODE, put(key))
    caller, count = node.caller("a"), {"key": b"b/", "range_end": b"b0", "count_only": True, "limit": 1}
    position = {"range": {**count, "without_count": True}}
    alone, in_txn = (node.send(caller, each)[0] for each in (Command(**position), Command(txn={"then": [position]})))
    assert (alone.WhichOneof("result"), in_txn.WhichOneof("result")) == ("range", "txn")
    for page in (alone.range, in_txn.txn.responses[0].range):
        assert (list(page.kvs), page.count, page.more) == ([], 0, False)
    get = {"get": {"key": b"b/1"}}
    for txn in (
        {"then": [{"range": count}]},
        {"then": [get]},
        {"then": [position, get]},
        {"then": [position], "otherwise": [get]},
        {"then": [position], "compares": [{"key": b"b/1", "version": 1, "operator": "EQUAL"}]},
    ):
        assert node.reason(caller, Command(txn=txn)) == PERMISSION_DENIED
