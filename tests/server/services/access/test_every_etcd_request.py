"""Every method of etcd's API needs credentials, is denied without its permission, and is allowed with it.

The methods come from the permission table, which `test_every_request.py` compares with those of a real node. A new one
fails these tests until it has a probe.
"""

import logging
from typing import Any

import pytest

from ostraka.errors import Status
from ostraka.v1 import access_pb2 as access
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.api.etcd.auth import AUTHENTICATE, authorization_of
from ostraka_server.api.etcd.errors import Known
from ostraka_server.api.etcd.methods import _ALTERNATIVES
from ostraka_server.services.access.permissions import METHODS
from ostraka_server.wire import etcd_pb2 as etcd
from tests.server.services.access.request_cases import ADMIN, BACKUP, NOTHING, Grant, Probe, lacking, read, write
from tests.simulation.stack.helpers.access_setup import ROOT, as_user, change, new_user, token_of, turn_on
from tests.simulation.stack.helpers.etcd_rpcs import ANONYMOUS, enable, etcd_call, is_error
from tests.simulation.stack.helpers.rpcs import Rpc, is_etcd
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.streams import Credentials

pytestmark = pytest.mark.simulation

KEY, QUEUE = b"e/k", (b"e/q/", b"e/q0")
PLACE = {"name": b"q", "key": b"q/1", "rev": 1, "lease": 1}
PUT = {"request_put": {"key": b"k"}}


def probe(name: str, request: Any, needs: frozenset[Grant] = NOTHING) -> Probe:
    return Probe(f"/{name}" if "." in name else f"/etcdserverpb.{name}", request, needs)


PROBES = [
    probe("KV/Range", etcd.RangeRequest(key=b"k"), read(KEY)),
    probe("KV/Range", etcd.RangeRequest(key=b"k", range_end=b"\0", count_only=True), read(KEY, b"e0")),
    probe("KV/Put", etcd.PutRequest(key=b"k"), write(KEY)),
    probe("KV/Put", etcd.PutRequest(key=b"k", prev_kv=True), read(KEY) | write(KEY)),
    probe("KV/DeleteRange", etcd.DeleteRangeRequest(key=b"k", range_end=b"m"), write(KEY, b"e/m")),
    probe("KV/DeleteRange", etcd.DeleteRangeRequest(key=b"k", prev_kv=True), read(KEY) | write(KEY)),
    probe("KV/Txn", etcd.TxnRequest()),
    probe("KV/Txn", etcd.TxnRequest(compare=[{"key": b"c"}], failure=[PUT]), read(b"e/c") | write(KEY)),
    probe("KV/Txn", etcd.TxnRequest(failure=[{"request_txn": {"success": [PUT]}}]), write(KEY)),
    probe("KV/Compact", etcd.CompactionRequest(revision=1), ADMIN),
    probe("Watch/Watch", etcd.WatchRequest(create_request={"key": b"k", "range_end": b"m"}), read(KEY, b"e/m")),
    probe("Lease/LeaseGrant", etcd.LeaseGrantRequest(TTL=600)),
    probe("Lease/LeaseRevoke", etcd.LeaseId(ID=1)),
    probe("Lease/LeaseKeepAlive", etcd.LeaseId(ID=1)),
    probe("Lease/LeaseTimeToLive", etcd.LeaseTimeToLiveRequest(ID=1, keys=True)),
    probe("Lease/LeaseLeases", etcd.Empty()),
    probe("v3lockpb.Lock/Lock", etcd.LockRequest(name=b"q", lease=1), read(*QUEUE) | write(b"e/q/1")),
    probe("v3lockpb.Lock/Unlock", etcd.UnlockRequest(key=b"q/1"), write(b"e/q/1")),
    probe("v3electionpb.Election/Campaign", etcd.CampaignRequest(name=b"q", lease=1), read(*QUEUE) | write(b"e/q/1")),
    probe("v3electionpb.Election/Proclaim", etcd.ProclaimRequest(leader=PLACE), read(b"e/q/1") | write(b"e/q/1")),
    probe("v3electionpb.Election/Resign", etcd.ResignRequest(leader=PLACE), read(b"e/q/1") | write(b"e/q/1")),
    probe("v3electionpb.Election/Leader", etcd.LeaderRequest(name=b"z"), read(b"e/z/", b"e/z0")),
    probe("v3electionpb.Election/Observe", etcd.LeaderRequest(name=b"z"), read(b"e/z/", b"e/z0")),
    probe("Cluster/MemberList", etcd.MemberListRequest(linearizable=True)),
    probe("Maintenance/Status", etcd.Empty()),
    probe("Maintenance/Alarm", etcd.AlarmRequest()),
    probe("Maintenance/Alarm", etcd.AlarmRequest(action="ACTIVATE", alarm="NOSPACE"), ADMIN),
    probe("Maintenance/Alarm", etcd.AlarmRequest(action="DEACTIVATE", alarm="NOSPACE"), ADMIN),
    probe("Maintenance/Defragment", etcd.Empty(), ADMIN),
    probe("Maintenance/Snapshot", etcd.Empty(), BACKUP),
    probe("Maintenance/Hash", etcd.Empty(), ADMIN),
    probe("Maintenance/HashKV", etcd.HashKVRequest(), ADMIN),
    probe("Maintenance/MoveLeader", etcd.MoveLeaderRequest(targetID=1), ADMIN),
    probe("Auth/AuthStatus", etcd.Empty()),
    probe("Auth/UserAdd", etcd.AuthUserAddRequest(name="new", options={"no_password": True}), ADMIN),
    probe("Auth/UserGet", etcd.AuthName(name="new"), ADMIN),
    probe("Auth/RoleGet", etcd.AuthRoleName(role="new"), ADMIN),
    *(probe(f"Auth/User{name}", etcd.Empty(), ADMIN) for name in ("List", "Delete", "ChangePassword")),
    *(probe(f"Auth/User{name}Role", etcd.Empty(), ADMIN) for name in ("Grant", "Revoke")),
    *(probe(f"Auth/Role{name}", etcd.Empty(), ADMIN) for name in ("Add", "List", "Delete")),
    *(probe(f"Auth/Role{name}Permission", etcd.Empty(), ADMIN) for name in ("Grant", "Revoke")),
    probe("Auth/AuthEnable", etcd.Empty(), ADMIN),
    *(probe(name, etcd.Empty()) for name in _ALTERNATIVES),
    probe("Auth/AuthDisable", etcd.Empty(), ADMIN),  # It comes last, because nothing is denied afterwards.
]


def is_denied(result: Any) -> bool:
    """Return whether a request was denied. A denied watch is cancelled without ending its stream."""
    if isinstance(result, etcd.WatchResponse):
        return result.canceled and Known.PERMISSION_DENIED.message in result.cancel_reason
    return is_error(result, Known.PERMISSION_DENIED)


def grants_of(needs: frozenset[Grant]) -> list[access.AccessGrant]:
    return [access.AccessGrant(**grant._asdict()) for grant in sorted(needs)]


async def send(cluster: Cluster, host: Host, path: str, request: Any, credentials: Credentials) -> Any:
    """Return the first response or the error. An RPC that keeps waiting is cancelled, which is no denial."""
    rpc = Rpc(host, path, credentials).send(request)
    cluster.after(3.0, rpc.cancel)
    return await rpc.receive()


async def login(cluster: Cluster, name: str, password: str) -> Any:
    return await etcd_call(
        cluster.nodes[0], "Auth/Authenticate", etcd.AuthenticateRequest(name=name, password=password)
    )


def test_every_method_has_a_probe() -> None:
    assert {each.path for each in PROBES} | {AUTHENTICATE} == set(filter(is_etcd, METHODS))


@pytest.mark.broad
def test_each_request_needs_credentials_and_exactly_its_permissions() -> None:
    async def scenario(cluster: Cluster) -> None:
        _, shard = await enable(cluster)
        host = next(each for each in cluster.nodes if each is not cluster.leader_of(shard))
        before = (await etcd_call(host, "KV/Put", etcd.PutRequest(key=b"z/1"))).header.revision
        await turn_on(cluster)
        wanted = dict.fromkeys(grants for each in PROBES for grants in (each.needs, *lacking(each.needs)))
        users = {grants: f"user{number}" for number, grants in enumerate(wanted)}
        await change(cluster, *(each for grants, name in users.items() for each in new_user(name, grants_of(grants))))
        faults = []
        for path, request, needs in PROBES:
            assert is_error(await send(cluster, host, path, request, ANONYMOUS), Known.USER_EMPTY), path
            assert is_error(await send(cluster, host, path, request, as_user("stranger")), Known.INVALID_TOKEN), path
            for grants in lacking(needs):
                result = await send(cluster, host, path, request, as_user(users[grants]))
                if not is_denied(result):
                    faults.append(f"{path} is not denied with {sorted(grants)}: {result}")
        assert (await etcd_call(host, "KV/Txn", etcd.TxnRequest(), ROOT)).header.revision == before
        for path, request, needs in PROBES:
            for credentials in (as_user(users[needs]), Credentials(certificate=(users[needs],))):
                result = await send(cluster, host, path, request, credentials)
                if is_denied(result) or is_error(result, Known.INVALID_TOKEN) or is_error(result, Known.USER_EMPTY):
                    faults.append(f"{path} {request} is denied with {sorted(needs)}")
        assert not faults, "\n".join(faults)

    run(scenario, etcd=True)


@pytest.mark.deep
def test_a_client_logs_in_with_its_name_and_token_which_is_never_logged(caplog: pytest.LogCaptureFixture) -> None:
    token = token_of("shop")
    wrong = (("root", token), (token, "shop"), ("shop", token_of("stranger")), ("shop", ""), ("", ""))

    async def is_enabled(cluster: Cluster) -> bool:
        return (await etcd_call(cluster.nodes[0], "Auth/AuthStatus", etcd.Empty(), ROOT)).enabled

    async def scenario(cluster: Cluster) -> None:
        await enable(cluster)
        await change(cluster, *new_user("shop", [], ttl_ms=60_000))
        assert is_error(await login(cluster, "shop", token), Known.AUTHENTICATION_OFF)
        await change(cluster, access.PolicyChange(set_mode=access.ACCESS_AUDIT))
        assert is_error(await login(cluster, "shop", "wrong"), Known.AUTHENTICATION_OFF)
        assert (await login(cluster, "shop", token)).token == token and not await is_enabled(cluster)
        await turn_on(cluster)
        assert (await login(cluster, "shop", token)).token == token and await is_enabled(cluster)
        for name, password in wrong:
            assert is_error(await login(cluster, name, password), Known.AUTHENTICATION_FAILED)
        await cluster.sleep(61.0)
        assert is_error(await login(cluster, "shop", token), Known.AUTHENTICATION_FAILED)
        expired = await etcd_call(cluster.nodes[0], "Maintenance/Status", etcd.Empty(), as_user("shop"))
        assert is_error(expired, Known.INVALID_TOKEN)

    with caplog.at_level(logging.DEBUG):
        run(scenario, size=1, etcd=True)
    logged = "".join(str(vars(record)) for record in caplog.records)
    assert AUTHENTICATE in logged
    assert token not in logged and token_of("stranger") not in logged


@pytest.mark.broad
def test_a_rate_limit_applies_to_commands_and_to_other_methods() -> None:
    async def scenario(cluster: Cluster) -> None:
        await enable(cluster)
        limit = access.PolicyChange(edit_user={"name": "shop", "operations_per_s": 5})
        await turn_on(cluster, *new_user("shop", grants_of(write(KEY))), limit)
        for name, request in (("KV/Put", etcd.PutRequest(key=b"k")), ("Maintenance/Status", etcd.Empty())):
            rpcs = [Rpc(cluster.nodes[0], f"/etcdserverpb.{name}", as_user("shop")).send(request) for _ in range(200)]
            errors = [result for rpc in rpcs if isinstance(result := await rpc.receive(), Error)]
            assert 0 < len(errors) < len(rpcs)
            assert all(error.code == Status.RESOURCE_EXHAUSTED for error in errors)

    run(scenario, size=1, etcd=True)


@pytest.mark.parametrize(
    ("headers", "tokens"),
    [
        ([("token", "a")], ["a"]),
        ([("token", "Bearer a")], ["a"]),
        ([("authorization", b"a")], ["a"]),
        ([("authorization", "bearer a"), ("token", "a")], ["a"]),
        ([("authorization", "a"), ("token", "b")], ["a", "b"]),
        ([("token", ""), ("other", "a")], []),
    ],
)
def test_a_token_may_be_in_either_header_with_or_without_the_scheme(headers: Any, tokens: list[str]) -> None:
    assert authorization_of(headers) == [f"bearer {token}" for token in tokens]
