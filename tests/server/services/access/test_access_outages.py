"""A cluster with access control on keeps serving during outages, and its own work needs no credentials."""

from pathlib import Path
from typing import Any

import pytest

from ostraka.backup.reader import BackupReader
from ostraka.backup.restore import restore
from ostraka.errors import PermissionDenied
from ostraka.txn import Put
from ostraka.v1.access_pb2 import READ, WRITE, AccessGrant, PolicyChange
from ostraka.v1.check_pb2 import CompareRangeRequest, CompareRangeResponse
from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka.v1.exchange_pb2 import Command, Error, Reply
from ostraka_server.base.config import Access, Placement
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from tests.simulation.stack.helpers.access_setup import (
    ROOT,
    as_user,
    change,
    is_denial,
    new_user,
    silence_the_system_group,
    token_of,
    turn_on,
)
from tests.simulation.stack.helpers.backups import create, create_stale
from tests.simulation.stack.helpers.membership import replace_node
from tests.simulation.stack.helpers.rpcs import call, execute
from tests.simulation.stack.scenarios import recovery
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.streams import Credentials

pytestmark = pytest.mark.simulation

SHOP, FORMER, OPERATOR = as_user("shop"), as_user("former"), as_user("operator")
GRANTS = [AccessGrant(permission=permission, start=b"a", end=b"y") for permission in (READ, WRITE)]
STALE_S = 10.0


@pytest.fixture
def access(tmp_path: Path) -> Access:
    """The nodes' settings. The operator's token is in their `admin_token_file`, and belongs to no user."""
    file = tmp_path / "admin.token"
    file.touch(mode=0o600)
    file.write_text(token_of("operator"))
    return Access(admin_token_file=file, stale_ms_max=int(1000 * STALE_S))


async def with_users(cluster: Cluster) -> None:
    """Turn access control on with the user `shop`, and revoke the user `former`."""
    await turn_on(cluster, *new_user("shop", GRANTS), *new_user("former", GRANTS))
    await change(cluster, PolicyChange(remove_user="former"))


async def read_locally(host: Host, credentials: Credentials) -> Any:
    return await execute(host, Command(get={"key": b"key", "strength": SERIALIZABLE}), credentials)


async def assert_enforced(cluster: Cluster) -> None:
    client = cluster.client(token=SHOP.token, timeout=20)
    await client.txn(then=[Put("a", "1"), Put("x", "1")])
    with pytest.raises(PermissionDenied):
        await client.put("z", "1")
    for host in cluster.admitted:
        assert isinstance(await read_locally(host, SHOP), Reply)
        assert is_denial(await read_locally(host, FORMER))


@pytest.mark.deep
def test_requests_continue_across_restarts_while_the_system_group_has_no_leader(access: Access) -> None:
    async def scenario(cluster: Cluster) -> None:
        await with_users(cluster)
        for host in cluster.nodes:
            host.on_serve = lambda host=host: silence_the_system_group(host)
            host.kill(power_loss=True)
        for host in cluster.nodes:
            host.start()
        await cluster.sleep(STALE_S + 2)
        await assert_enforced(cluster)
        restarted = cluster.must_lead
        restarted.kill(power_loss=True)
        restarted.start()
        await cluster.sleep(3.0)
        await assert_enforced(cluster)
        assert cluster.leader_of(SYSTEM_GROUP) is None

    run(scenario, access=access)


@pytest.mark.deep
def test_an_isolated_node_rejects_clients_after_the_limit_but_accepts_its_admin_token(access: Access) -> None:
    async def assert_stale(host: Host) -> None:
        for credentials in (SHOP, ROOT):
            result = await read_locally(host, credentials)
            assert isinstance(result, Error) and result.detail.surely_not_done and not is_denial(result)
        assert isinstance(await read_locally(host, OPERATOR), Reply)

    async def scenario(cluster: Cluster) -> None:
        await with_users(cluster)
        host = cluster.followers[0]
        cluster.cut_off([host], STALE_S + 6)
        await cluster.sleep(STALE_S - 2)
        assert isinstance(await read_locally(host, SHOP), Reply)
        await cluster.sleep(2.1)
        await assert_stale(host)
        host.kill()
        host.start()
        await cluster.sleep(2.0)
        await assert_stale(host)
        await cluster.sleep(10.0)
        await assert_enforced(cluster)

    run(scenario, access=access)


@pytest.mark.deep
def test_splits_moves_membership_changes_and_replica_checks_work() -> None:
    async def scenario(cluster: Cluster) -> None:
        await with_users(cluster)
        admin = await recovery.paused(cluster, "m")
        (added,) = await recovery.admit(cluster, admin, 1)
        await recovery.place(cluster, admin, FIRST_GROUP, added, *cluster.voters(FIRST_GROUP)[1:])
        await admin.transfer_leader(FIRST_GROUP, added.name)
        await cluster.until(lambda: cluster.leader is added, 1.0)
        await admin.configure_placement(paused=False, wait=False)
        await replace_node(cluster, admin, cluster.nodes[1], cluster.join())
        for host in cluster.admitted:
            compared = await call(host, "/ostraka.v1.Check/CompareRange", CompareRangeRequest(shard=FIRST_GROUP), ROOT)
            assert isinstance(compared, CompareRangeResponse) and len(compared.replicas) == 3, compared
        await assert_enforced(cluster)

    run(scenario, placement=Placement(replicas=3))


@pytest.mark.deep
def test_a_restored_backup_enforces_the_same_permissions(tmp_path: Path, access: Access) -> None:
    path = tmp_path / "backup.db"

    async def back_up(cluster: Cluster) -> None:
        await with_users(cluster)
        await cluster.client().put("key", "value")
        await create(cluster.client(), path)

    async def restore_it(cluster: Cluster) -> None:
        await cluster.sleep(2.0)
        with BackupReader(path) as backup:
            await restore(cluster.client(token=OPERATOR.token), backup, wall=cluster.nodes[0].wall)
        await cluster.sleep(1.0)  # A follower rejects stale reads until it has applied the end of the restore.
        await assert_enforced(cluster)
        assert (await cluster.client(token=SHOP.token).get("key")).value == b"value"

    run(back_up)
    assert SHOP.token.encode() not in path.read_bytes()
    run(restore_it, seed=1, access=access)


@pytest.mark.deep
def test_the_admin_token_backs_up_and_recovers_a_node_that_has_lost_its_majority(
    tmp_path: Path, access: Access
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await with_users(cluster)
        await cluster.client().put("key", "value")
        await cluster.sleep(1.0)
        lost = cluster.nodes[1:]
        recovery.lose(cluster, *lost)
        await cluster.sleep(STALE_S + 2)
        cluster.token = OPERATOR.token
        await create_stale(cluster.client(), [cluster.nodes[0].address], tmp_path / "backup.db")
        await recovery.recover(cluster, lost)
        await assert_enforced(cluster)

    recovery.run(scenario, access=access)
