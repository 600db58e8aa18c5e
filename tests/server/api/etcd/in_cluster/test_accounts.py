"""Users and roles of etcd's API work on every node, and never reach beyond etcd's prefix."""

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ostraka._protocol.tokens import hash_of
from ostraka.errors import Status
from ostraka.v1.access_pb2 import (
    ACCESS_AUDIT,
    ACCESS_OFF,
    ACCESS_ON,
    ADMIN,
    READ,
    WRITE,
    AccessGrant,
    ChangePolicyRequest,
    GetPolicyRequest,
    PolicyChange,
    WhoAmIRequest,
)
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.api.etcd.errors import Known
from ostraka_server.api.etcd.keyspace import signed
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.services.access import editor, passwords
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.access_setup import (
    CHANGE_POLICY,
    GET_POLICY,
    as_user,
    is_denial,
    new_user,
    token_of,
)
from tests.simulation.stack.helpers.backups import create, restore_into
from tests.simulation.stack.helpers.etcd_rpcs import ANONYMOUS, enable, etcd_call, is_error
from tests.simulation.stack.helpers.rpcs import Rpc, call
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.streams import Credentials

pytestmark = pytest.mark.simulation

ADA, PUT, EMPTY = as_user("ada"), etcd.PutRequest(key=b"app/1"), etcd.Empty()


@pytest.fixture(autouse=True)
def cheap_hashes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "COST", 2)


async def auth(host: Host, name: str, credentials: Credentials = ANONYMOUS, /, **fields: Any) -> Any:
    """Call a method of the Auth service with these fields in its request."""
    path = f"/etcdserverpb.Auth/{name}"
    kind = type(host.up.handler(path).parse(b""))
    return await call(host, path, kind(**fields), credentials)


def ok(result: Any) -> Any:
    assert not isinstance(result, Error), result
    return result


def fails(result: Any, code: Status, text: str) -> bool:
    return isinstance(result, Error) and result.code == code and text in result.message


async def natively(host: Host, *changes: PolicyChange) -> Any:
    return await call(host, CHANGE_POLICY, ChangePolicyRequest(changes=changes), ADA)


async def log_in(host: Host, name: str, password: str = "") -> Credentials:
    return Credentials(ok(await auth(host, "Authenticate", name=name, password=password or f"{name}'s secret")).token)


async def add_accounts(host: Host) -> None:
    """Create the user `root`, and the user `app` who may use the keys from `app/` on."""
    for name in ("root", "app"):
        ok(await auth(host, "UserAdd", name=name, password=f"{name}'s secret"))
        ok(await auth(host, "RoleAdd", name=name))
        ok(await auth(host, "UserGrantRole", user=name, role=name))
    perm = {"permType": "READWRITE", "key": b"app/", "range_end": b"\0"}
    ok(await auth(host, "RoleGrantPermission", name="app", perm=perm))


async def secured(cluster: Cluster) -> tuple[Host, Credentials]:
    """Add the accounts and the admin `ada`, and set the mode `on`. Return a follower, if any, and root's login."""
    await enable(cluster)
    host = max(cluster.nodes, key=lambda each: each is not cluster.leader_of(SYSTEM_GROUP))
    await add_accounts(host)
    ok(await natively(host, *new_user("ada", [AccessGrant(permission=ADMIN)]), PolicyChange(set_mode=ACCESS_ON)))
    cluster.token = ADA.token
    return host, await log_in(host, "root")


def mode_of(host: Host) -> int:
    return host.up.node.access.policy.mode


async def lease_call(host: Host, name: str, credentials: Credentials, lease: int, **fields: Any) -> Any:
    kind = type(host.up.handler(f"/etcdserverpb.Lease/{name}").parse(b""))
    return await etcd_call(host, f"Lease/{name}", kind(ID=lease, **fields), credentials)


@pytest.mark.deep
def test_root_manages_the_leases_of_etcds_keys_and_users_but_no_native_lease() -> None:
    async def scenario(cluster: Cluster) -> None:
        host, root = await secured(cluster)
        app, native = await log_in(host, "app"), cluster.client()
        with_key, without_keys, of_admin, idle, two_shards = range(1, 6)
        for lease in (with_key, without_keys, of_admin, idle, two_shards):
            ok(await lease_call(host, "LeaseGrant", app if lease < of_admin else ADA, lease, TTL=600))
        for lease, user in ((with_key, app), (of_admin, ADA), (two_shards, ADA)):
            ok(await etcd_call(host, "KV/Put", etcd.PutRequest(key=b"app/%d" % lease, lease=lease), user))
        await native.put("outside", "", lease=native.lease(id=two_shards))
        await (lock := native.lock("e/native")).acquire()
        listed = [each.ID for each in (await etcd_call(host, "Lease/LeaseLeases", EMPTY, root)).leases]
        (of_lock,) = {each.lease for each in await native.leases()} - set(range(1, 6))

        assert sorted(listed) == [with_key, without_keys, of_admin, two_shards]
        described = await lease_call(host, "LeaseTimeToLive", root, with_key, keys=True)
        assert (described.grantedTTL, described.keys) == (600, [b"app/1"])
        for lease in (idle, signed(of_lock)):
            assert is_error(await lease_call(host, "LeaseTimeToLive", root, lease), Known.PERMISSION_DENIED)
        for lease in (idle, signed(of_lock), two_shards):
            assert is_error(await lease_call(host, "LeaseRevoke", root, lease), Known.PERMISSION_DENIED)
        for lease in (with_key, without_keys, of_admin):
            ok(await lease_call(host, "LeaseRevoke", root, lease))
            assert (await lease_call(host, "LeaseTimeToLive", root, lease)).TTL == -1
            assert is_error(await lease_call(host, "LeaseRevoke", root, lease), Known.LEASE_NOT_FOUND)
        assert await native.count(prefix="e/") == 1 and await native.count() == 2 and lock

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_no_user_is_told_that_a_live_lease_has_expired() -> None:
    async def scenario(cluster: Cluster) -> None:
        host, root = await secured(cluster)
        app = await log_in(host, "app")
        foreign, own, absent = 1, 2, 3
        ok(await lease_call(host, "LeaseGrant", root, foreign, TTL=600))
        ok(await lease_call(host, "LeaseGrant", app, own, TTL=600))

        for name in ("LeaseTimeToLive", "LeaseRevoke", "LeaseKeepAlive"):
            assert is_error(await lease_call(host, name, app, foreign), Known.PERMISSION_DENIED)
        for user in (root, ADA):
            assert is_error(await lease_call(host, "LeaseKeepAlive", user, own), Known.PERMISSION_DENIED)
        assert (await lease_call(host, "LeaseTimeToLive", app, absent)).TTL == -1

        stream = Rpc(host, "/etcdserverpb.Lease/LeaseKeepAlive", app).send(etcd.LeaseId(ID=foreign))
        while not host.up.gateway.in_flight:
            await cluster.sleep(0.00001)
        stream.send(etcd.LeaseId(ID=own)).send(etcd.LeaseId(ID=absent))
        responses = [await stream.receive() for _ in range(3)]
        assert [(each.ID, each.TTL) for each in responses[:2]] == [(own, 600), (absent, 0)]
        assert is_error(responses[2], Known.PERMISSION_DENIED)

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_a_login_works_on_every_node_until_the_password_changes_or_the_user_is_deleted() -> None:
    async def scenario(cluster: Cluster) -> None:
        host, root = await secured(cluster)
        version = host.up.node.access.policy.version
        app = await log_in(host, "app")
        await host.stop()
        host.start()
        await cluster.until_serves(host)
        await cluster.until(lambda: host.up.node.access.rejection is None, 10.0)
        for each in cluster.nodes:
            ok(await etcd_call(each, "KV/Put", PUT, app))
            assert (await log_in(each, "app")).token == app.token and each.up.node.access.policy.version == version
        watch = Rpc(host, "/etcdserverpb.Watch/Watch", app).send(etcd.WatchRequest(create_request={"key": b"b"}))
        assert (await watch.receive()).created

        ok(await auth(host, "UserChangePassword", root, name="app", password="new"))
        for each in cluster.nodes:
            assert is_error(await etcd_call(each, "KV/Put", PUT, app), Known.INVALID_TOKEN)
            old = await auth(each, "Authenticate", name="app", password="app's secret")
            assert is_error(old, Known.AUTHENTICATION_FAILED)
        assert Known.INVALID_TOKEN.message in str(await watch.receive())

        ok(await etcd_call(host, "KV/Put", PUT, app := await log_in(host, "app", "new")))
        ok(await auth(host, "UserDelete", root, name="app"))
        ok(await auth(host, "UserAdd", root, name="app", password="new"))
        assert is_error(await etcd_call(host, "KV/Put", PUT, app), Known.INVALID_TOKEN)

    run(scenario, etcd=True)


@pytest.mark.deep
def test_root_maintains_the_prefix_and_nothing_else() -> None:
    async def scenario(cluster: Cluster) -> None:
        host, root = await secured(cluster)
        revision = ok(await etcd_call(host, "KV/Put", PUT, root)).header.revision
        for name, request in (
            ("KV/Compact", etcd.CompactionRequest(revision=revision)),
            ("Maintenance/Defragment", EMPTY),
            ("Maintenance/HashKV", etcd.HashKVRequest()),
            ("Maintenance/Alarm", etcd.AlarmRequest(action="DEACTIVATE", alarm="NOSPACE")),
            ("Auth/AuthEnable", EMPTY),
            ("Auth/UserList", EMPTY),
        ):
            assert is_error(await etcd_call(host, name, request, await log_in(host, "app")), Known.PERMISSION_DENIED)
            ok(await etcd_call(host, name, request, root))
        assert fails(await auth(host, "AuthDisable", root), Status.PERMISSION_DENIED, "etcd.root_is_admin")
        assert is_denial(await call(host, "/ostraka.v1.Access/WhoAmI", WhoAmIRequest(), root))
        assert is_denial(await call(host, "/ostraka.v1.Access/WhoAmI", WhoAmIRequest(), Credentials(None, ("root",))))
        roles = {role.name: role.grants for role in (await call(host, GET_POLICY, GetPolicyRequest(), ADA)).roles}
        for name, start in (("root", b"e/"), ("app", b"e/app/")):
            assert list(roles[name]) == [AccessGrant(permission=each, start=start, end=b"e0") for each in (READ, WRITE)]

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_native_users_and_roles_are_out_of_reach_even_if_they_are_called_root() -> None:
    async def scenario(cluster: Cluster) -> None:
        await enable(cluster)
        (host,) = cluster.nodes
        ok(await natively(host, *new_user("root", [AccessGrant(permission=READ)])))
        ok(await auth(host, "UserAdd", name="own", password="secret"))
        ok(await auth(host, "RoleAdd", name="own"))
        version = host.up.node.access.policy.version
        requests: dict[str, list[dict[str, Any]]] = {
            "UserAdd": [{"name": "root", "password": "secret"}],
            "UserChangePassword": [{"name": "root", "password": "secret"}],
            "UserGrantRole": [{"user": "own", "role": "root"}, {"user": "root", "role": "own"}],
            "UserRevokeRole": [{"name": "root", "role": "root"}],
            "RoleGrantPermission": [{"name": "root", "perm": {"key": b"k"}}],
            **{name: [{"name": "root"}] for name in ("UserGet", "UserDelete", "RoleAdd")},
            **{name: [{"role": "root"}] for name in ("RoleGet", "RoleDelete", "RoleRevokePermission")},
        }
        for name, variants in requests.items():
            for fields in variants:
                assert fails(await auth(host, name, **fields), Status.FAILED_PRECONDITION, "was not created"), name
        assert (await auth(host, "UserList")).users == (await auth(host, "RoleList")).roles == ["own"]
        assert host.up.node.access.policy.version == version
        ok(await natively(host, *new_user("ada", [AccessGrant(permission=ADMIN)]), PolicyChange(set_mode=ACCESS_ON)))
        assert is_error(await auth(host, "UserList", as_user("root")), Known.PERMISSION_DENIED)

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_an_admin_can_remove_accounts_but_cannot_widen_them() -> None:
    async def scenario(cluster: Cluster) -> None:
        host, root = await secured(cluster)
        wide = PolicyChange(grant={"name": "app", "grants": [AccessGrant(permission=READ)]})
        for changes, remedy in (
            ([wide], "etcdctl role"),
            ([PolicyChange(revoke=wide.grant)], "etcdctl role"),
            ([PolicyChange(edit_user={"name": "app", "add_roles": ["ada"]})], "ostraka user add"),
            (
                [PolicyChange(remove_role="app"), wide, PolicyChange(edit_user={"name": "app", "add_roles": ["app"]})],
                "",
            ),
        ):
            assert fails(await natively(host, *changes), Status.FAILED_PRECONDITION, remedy)
        app = await log_in(host, "app")
        ok(await natively(host, PolicyChange(edit_user={"name": "app", "operations_per_s": 100})))
        ok(await etcd_call(host, "KV/Put", PUT, app))
        ok(await natively(host, PolicyChange(remove_role="app"), wide))
        assert is_error(await etcd_call(host, "KV/Put", PUT, app), Known.PERMISSION_DENIED)
        assert (await auth(host, "RoleList", root)).roles == ["root"]
        ok(await natively(host, PolicyChange(remove_user="app"), *new_user("app", [AccessGrant(permission=ADMIN)])))
        assert is_error(await etcd_call(host, "KV/Put", PUT, app), Known.INVALID_TOKEN)

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_a_certificate_with_the_name_of_a_user_identifies_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        host, root = await secured(cluster)
        ok(await auth(host, "UserAdd", root, name="kube", options={"no_password": True}))
        ok(await auth(host, "UserGrantRole", root, user="kube", role="app"))
        ok(await etcd_call(host, "KV/Put", PUT, Credentials(None, ("kube", "kube.example"))))
        assert is_error(await etcd_call(host, "KV/Put", PUT, Credentials(None, ("kube", "app"))), Known.USER_EMPTY)
        assert is_error(await auth(host, "Authenticate", name="kube", password=""), Known.AUTHENTICATION_FAILED)
        assert isinstance(await auth(host, "UserChangePassword", root, name="kube", password="secret"), Error)
        ok(await auth(host, "AuthDisable", Credentials(None, ("kube", "ada"))))  # The admin's name takes precedence.

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_only_an_admin_changes_the_mode() -> None:
    async def scenario(cluster: Cluster) -> None:
        host, root = await secured(cluster)
        ok(await auth(host, "AuthDisable", ADA))
        for mode in (ACCESS_OFF, ACCESS_AUDIT):
            ok(await natively(host, PolicyChange(set_mode=mode)))
            for credentials in (ANONYMOUS, root):
                assert fails(await auth(host, "AuthEnable", credentials), Status.PERMISSION_DENIED, "ostraka access on")
                ok(await auth(host, "AuthDisable", credentials))
                assert mode_of(host) == mode
        ok(await auth(host, "AuthEnable", ADA))
        assert mode_of(host) == ACCESS_ON

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_an_admin_can_log_in_to_enable_access_control() -> None:
    async def scenario(cluster: Cluster) -> None:
        host, _ = await secured(cluster)
        ok(await auth(host, "AuthDisable", ADA))
        for name, password in (("root", "root's secret"), ("root", token_of("ada")), ("ada", "wrong")):
            result = await auth(host, "Authenticate", name=name, password=password)
            assert fails(result, Status.FAILED_PRECONDITION, "authentication is not enabled")
        ok(await auth(host, "AuthEnable", await log_in(host, "ada", token_of("ada"))))
        assert mode_of(host) == ACCESS_ON

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_with_root_as_an_admin_a_script_runs_unchanged_unless_it_locks_the_operators_out() -> None:
    async def scenario(cluster: Cluster) -> None:
        await enable(cluster)
        (host,) = cluster.nodes
        await host.stop()
        host.config = replace(host.config, etcd=replace(host.config.etcd, root_is_admin=True))
        host.start()
        await cluster.until_serves(host)
        await add_accounts(host)
        assert fails(await auth(host, "AuthEnable"), Status.FAILED_PRECONDITION, "lock out")
        ok(await natively(host, *new_user("ada", [AccessGrant(permission=ADMIN)])))
        ok(await auth(host, "AuthEnable"))
        ok(await natively(host, PolicyChange(add_token={"user": "root", "hash": hash_of(as_user("root").token)})))
        assert is_error(await auth(host, "AuthDisable", await log_in(host, "app")), Known.PERMISSION_DENIED)
        ok(await auth(host, "UserList", as_user("root")))
        assert is_denial(await call(host, GET_POLICY, GetPolicyRequest(), as_user("root")))
        ok(await auth(host, "AuthDisable", await log_in(host, "root")))
        assert mode_of(host) == ACCESS_OFF

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_passwords_and_their_hashes_are_never_shown(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: Cluster) -> None:
        host, root = await secured(cluster)
        stored = host.up.node.access.policy.users["root"].password
        listing = await call(host, GET_POLICY, GetPolicyRequest(), ADA)
        assert [user.name for user in listing.users if user.HasField("password")] == ["app", "root"]
        assert all(part not in listing.SerializeToString() for part in (stored.hash[:8], stored.salt))
        results = [
            await auth(host, "Authenticate", name="root's secret", password="root"),
            await auth(host, "Authenticate", name="root", password="app's secret"),
            await auth(host, "UserAdd", root, name="root", password="secret"),
            await auth(host, "UserAdd", root, name="long", password="secret" * 200),
            await auth(host, "UserChangePassword", root, name="app", hashedPassword="secret"),
        ]
        assert all(isinstance(each, Error) for each in results)
        shown = str([*results, *map(vars, caplog.records)])
        assert "API to create the user" in shown and "the name or password is wrong" in shown
        assert all(text not in shown for text in ("secret", root.token, stored.hash.hex(), repr(stored.hash)[2:-1]))

    with caplog.at_level(logging.DEBUG):
        run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_accounts_leave_space_for_admins(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        host, root = await secured(cluster)
        monkeypatch.setattr(editor, "ETCD_BYTES_MAX", host.up.node.access.stored.size)
        assert fails(await auth(host, "RoleAdd", root, name="more"), Status.INVALID_ARGUMENT, "remove unused")
        ok(await natively(host, *new_user("bob", [AccessGrant(permission=ADMIN)])))
        ok(await auth(host, "UserDelete", root, name="app"))

    run(scenario, size=1, etcd=True)


@pytest.mark.deep
def test_a_backup_has_the_accounts(tmp_path: Path) -> None:
    async def back_up(cluster: Cluster) -> None:
        await secured(cluster)
        await create(cluster.client(), tmp_path / "backup")

    async def restore(cluster: Cluster) -> None:
        (host,), cluster.token = cluster.nodes, ADA.token
        await restore_into(cluster, tmp_path / "backup")
        app = await log_in(host, "app")
        ok(await etcd_call(host, "KV/Put", PUT, app))
        assert [each.key for each in (await auth(host, "RoleGet", app, role="app")).perm] == [b"app/"]
        assert (await auth(host, "UserList", await log_in(host, "root"))).users == ["app", "root"]

    run(back_up, size=1, etcd=True)
    run(restore, size=1, etcd=True)
