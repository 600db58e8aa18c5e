"""The probes, whose statuses and bodies are those of etcd 3.5."""

import asyncio
from typing import Any

import pytest

from ostraka_server.api.etcd.errors import Known
from ostraka_server.api.etcd.keyspace import Keyspace, member_id
from ostraka_server.replica.calls import errors
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.api.etcd.http.json_node import METRICS, JsonNode

OK = 200, "ok\n"
HEALTHY = 200, '{"health":"true","reason":""}'
CORRUPT = "[-]data_corruption failed: alarm activated: CORRUPT\n"


def unhealthy(reason: str) -> tuple[int, str]:
    return 503, f'{{"health":"false","reason":"{reason}"}}'


async def probe(node: JsonNode, path: str) -> tuple[int, str]:
    response = await node.connect().get(path)
    return response.status, b"".join(response.chunks).decode()


async def expect(node: JsonNode, responses: dict[str, tuple[int, str]]) -> None:
    assert {path: await probe(node, path) for path in responses} == responses


def observe(node: JsonNode, name: str, alarm: Any) -> None:
    node.api.alarms._observed = lambda: [etcd.AlarmMember(memberID=member_id(name), alarm=alarm)]


@virtual_time
async def test_a_healthy_node_passes_every_check(clock: VirtualClock) -> None:
    node, first_two = JsonNode(clock), "[+]data_corruption ok\n[+]serializable_read ok\n"
    checks = "data_corruption", "serializable_read", "linearizable_read", "non_learner"
    await expect(node, {f"/readyz/{name}": OK for name in checks})
    await expect(
        node,
        {
            "/health": HEALTHY,
            "/livez": OK,
            "/livez/serializable_read?verbose&exclude=serializable_read": (200, "[+]serializable_read ok\nok\n"),
            "/readyz": OK,
            "/readyz?verbose=false": (200, f"{first_two}[+]linearizable_read ok\nok\n"),
            "/readyz?verbose&exclude=linearizable_read&exclude=unknown": (200, f"{first_two}ok\n"),
            "/metrics": (200, METRICS.decode()),
        },
    )
    assert [(await probe(node, path))[0] for path in ("/livez/linearizable_read", "/readyz/")] == [404, 404]


@virtual_time
async def test_without_a_leader_only_the_linearizable_checks_fail(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Keyspace, "has_leader", False)
    await expect(
        JsonNode(clock),
        {
            "/health": unhealthy("RAFT NO LEADER"),
            "/health?serializable=1": unhealthy("RAFT NO LEADER"),
            "/health?serializable=true": HEALTHY,
            "/livez": OK,
            "/readyz/linearizable_read": (503, "[-]linearizable_read failed: etcdserver: no leader\n\n"),
            "/readyz?exclude=linearizable_read": OK,
        },
    )


@virtual_time
async def test_a_stale_access_policy_does_not_fail_the_liveness_probes(clock: VirtualClock) -> None:
    node = JsonNode(clock)
    node.set_rejection(errors.not_ready("the access policy"))
    paths = "/health", "/readyz", "/health?serializable=true", "/livez"
    assert [(await probe(node, path))[0] for path in paths] == [503, 503, 200, 200]


@pytest.mark.parametrize("prefix", [None, b""], ids=["the API is not enabled", "the node is waiting"])
@virtual_time
async def test_a_node_that_cannot_serve_yet_is_alive_but_not_ready(clock: VirtualClock, prefix: bytes | None) -> None:
    node = JsonNode(clock, prefix=prefix)
    if prefix is not None:
        node.gateway.reject_all(errors.not_ready("the other nodes"))
    paths = "/health", "/health?serializable=true", "/readyz", "/livez"
    assert [(await probe(node, path))[0] for path in paths] == [503, 503, 503, 200]


@virtual_time
async def test_a_node_reports_its_own_alarms_and_raised_ones(clock: VirtualClock) -> None:
    node = JsonNode(clock)
    observe(node, "n1", etcd.CORRUPT)
    await expect(
        node,
        {
            "/health?serializable=true&exclude=NOSPACE": unhealthy("ALARM CORRUPT"),
            "/health?exclude=CORRUPT": HEALTHY,
            "/livez": OK,
            "/readyz": (503, f"{CORRUPT}[+]serializable_read ok\n[+]linearizable_read ok\n\n"),
            "/readyz?exclude=data_corruption": OK,
        },
    )
    observe(node, "n2", etcd.CORRUPT)
    await expect(node, {"/health": HEALTHY, "/readyz": OK})
    node.api.alarms._raised_members = lambda: [member_id("n2")]
    await expect(node, {"/health": unhealthy("ALARM NOSPACE"), "/health?exclude=NOSPACE": HEALTHY, "/readyz": OK})


@virtual_time
async def test_concurrent_probes_share_one_read_and_report_its_failure(clock: VirtualClock) -> None:
    node, reads = JsonNode(clock), []

    async def time_out(rpc: Any, *, serializable: bool) -> None:
        reads.append(serializable)
        await clock.sleep(1)
        raise Known.TIMED_OUT.error()

    node.api.keyspace.current_header = time_out
    (impatient := node.connect()).send(b"GET /health HTTP/1.0\r\n\r\n")
    probes = asyncio.gather(*(probe(node, path) for path in ("/health", "/health", "/livez")))
    await turns()
    impatient.abort()
    *health, live = await probes
    assert health == [unhealthy("RANGE ERROR:etcdserver: request timed out")] * 2
    assert live == (503, "[-]serializable_read failed: etcdserver: request timed out\n\n")
    assert reads == [False, True]
