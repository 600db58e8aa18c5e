"""A new or restarted cluster serves before its replicas have reached its feature level. That is not `NotUpgraded`."""

import asyncio
from contextlib import ExitStack
from typing import Any

import pytest
from google.protobuf.message import Message

from ostraka._aio.queue.producer import PUT
from ostraka._aio.queue.remote import TAKE
from ostraka._transport import (
    COMPARE_RANGE,
    CONFIGURE_PLACEMENT,
    DESCRIBE_CLUSTER,
    EVENTS,
    HASH_RANGE,
    LIST_QUOTAS,
    PREFER_LEADERS,
    RECORD_BACKUP,
    SPLIT,
    WRITE_SETTINGS,
    Method,
    TransportError,
)
from ostraka.errors import Retryable, from_wire
from ostraka.v1.backup_pb2 import DescribeClusterRequest, RecordBackupRequest
from ostraka.v1.check_pb2 import CompareRangeRequest, HashRangeRequest
from ostraka.v1.cluster_pb2 import ConfigurePlacementRequest, PreferLeadersRequest, SplitRequest
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.events_pb2 import EventsRequest
from ostraka.v1.queue_pb2 import PutJobRequest, TakeJobsRequest
from ostraka.v1.quota_pb2 import ListQuotasRequest
from ostraka.v1.restore_pb2 import RestoreSettingsRequest
from ostraka_server.base.levels import HIGHEST
from ostraka_server.services.cluster.upgrade import Upgrade
from tests.simulation.stack.helpers.upgrades import at_first_level
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation

REQUESTS: dict[Method[Any], Message] = {
    COMPARE_RANGE: CompareRangeRequest(shard=1),
    CONFIGURE_PLACEMENT: ConfigurePlacementRequest(paused=True),
    DESCRIBE_CLUSTER: DescribeClusterRequest(),
    EVENTS: EventsRequest(),
    HASH_RANGE: HashRangeRequest(shard=1),
    LIST_QUOTAS: ListQuotasRequest(),
    PREFER_LEADERS: PreferLeadersRequest(),
    PUT: PutJobRequest(queue=b"work"),
    RECORD_BACKUP: RecordBackupRequest(),
    SPLIT: SplitRequest(key=b"m"),
    TAKE: TakeJobsRequest(queue=b"work"),
    WRITE_SETTINGS: RestoreSettingsRequest(run=1),
}


@pytest.mark.deep
def test_a_request_succeeds_or_may_be_retried_while_the_level_is_being_raised() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.until(lambda: cluster.leader_of(0) is not None, 5.0)
        wire = cluster.client().wire
        for method in (COMPARE_RANGE, CONFIGURE_PLACEMENT, HASH_RANGE, PREFER_LEADERS):
            for host in cluster.nodes:
                with pytest.raises(TransportError) as failed:
                    await method.call(wire, host.address, REQUESTS[method], 1.0)
                assert isinstance(from_wire(failed.value.error, write=True, origin=""), Retryable), (
                    method.path,
                    failed.value.error,
                )

        cluster.after(3.0, first_level.close)
        assert await cluster.client().increment("visits", timeout=10.0) == 1
        await cluster.client().configure_placement(paused=True, timeout=10.0)
        for method, request in REQUESTS.items():
            await method.call(wire, cluster.nodes[0].address, request, 2.0)

    with ExitStack() as first_level:
        first_level.enter_context(at_first_level())
        run(scenario)


@pytest.mark.deep
def test_a_restart_does_not_leave_a_group_behind_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.until(lambda: all(group.machine.level == HIGHEST for group in cluster.groups(1)), 5.0)
        for host in cluster.nodes:
            host.kill()
        monkeypatch.undo()
        for host in cluster.nodes:
            host.start()
        await cluster.until(lambda: [group.machine.level for group in cluster.groups(0)] == [HIGHEST] * 3, 10.0)

    raise_if_due = Upgrade._raise_if_due
    monkeypatch.setattr(Upgrade, "_raise_if_due", lambda self, group: group.id and raise_if_due(self, group))
    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("restarted", [1, 2, 3])
def test_a_restarted_node_that_has_missed_the_new_level_does_not_demand_an_upgrade(
    restarted: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.until_caught_up()
        cluster.nodes[0].kill()
        monkeypatch.undo()
        await cluster.until(lambda: {g.machine.level for n in (0, 1) for g in cluster.groups(n)} == {HIGHEST}, 5.0)
        for host in cluster.nodes[1:]:
            host.kill()
        for host in cluster.nodes[:restarted]:
            host.start()

        wire, found, was_behind = cluster.client().wire, set[tuple[str, str]](), False

        async def send(address: str, method: Method[Any]) -> None:
            try:
                await method.call(wire, address, REQUESTS[method], 0.05)
            except TransportError as failed:
                found.add((method.path, Reason.Name(failed.error.detail.reason)))

        for _ in range(40):
            was_behind |= any(group.machine.level < HIGHEST for group in cluster.groups(0))
            hosts = cluster.nodes[:restarted]
            await asyncio.gather(cluster.sleep(0.05), *(send(h.address, each) for h in hosts for each in REQUESTS))

        assert was_behind
        assert [path for path, reason in sorted(found) if reason == "NOT_UPGRADED"] == []

    monkeypatch.setattr(Upgrade, "_raise_if_due", lambda self, group: None)
    run(scenario)
