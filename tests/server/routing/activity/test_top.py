"""The views of requests on whole nodes: `ostraka top`, slow requests, the audit of writes, and their events."""

import asyncio
import logging
from dataclasses import replace
from typing import Any

import pytest

from ostraka.v1.access_pb2 import MONITOR, READ, WRITE, AccessGrant, PolicyChange
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.top_pb2 import TopRequest, TopResponse
from ostraka_server.api.etcd.errors import Known
from ostraka_server.routing.activity.deletions import PAUSE_S
from ostraka_server.routing.activity.sampler import PERIOD_S
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.access_setup import ROOT, as_user, is_denial, new_user, token_of, turn_on
from tests.simulation.stack.helpers.etcd_rpcs import enable, etcd_call, is_error
from tests.simulation.stack.helpers.every_write import succeed
from tests.simulation.stack.helpers.rpcs import call
from tests.simulation.stack.simulator.cluster import ACCESS, Cluster, run

pytestmark = pytest.mark.simulation

TOP = "/ostraka.v1.Cluster/Top"
DATA = [AccessGrant(permission=READ), AccessGrant(permission=WRITE)]
USERS = *new_user("shop", DATA), *new_user("watcher", [*DATA, AccessGrant(permission=MONITOR)])
RECORDED_S = 5.0


def lines(caplog: pytest.LogCaptureFixture, message: str) -> list[dict[str, Any]]:
    return [vars(each)["fields"] for each in caplog.records if each.msg == message]


@pytest.mark.deep
def test_top_covers_all_nodes_and_both_apis_and_only_an_admin_sees_other_users() -> None:
    async def scenario(cluster: Cluster) -> None:
        await enable(cluster)
        await turn_on(cluster, *USERS)
        await cluster.sleep(10.0)
        first, second, third = cluster.nodes

        async def top(viewer: str, **request: Any) -> TopResponse:
            response: TopResponse = await call(first, TOP, TopRequest(**request), as_user(viewer))
            return response

        for host in cluster.nodes:  # Each node puts these two into one batch.
            await asyncio.gather(
                etcd_call(host, "KV/Put", etcd.PutRequest(key=b"secret"), as_user("shop")),
                etcd_call(host, "KV/Put", etcd.PutRequest(key=b"own"), as_user("watcher")),
            )
        await cluster.client_through(second, token=token_of("shop")).get("e/secret")
        seen = await top("root")
        counts = [(row.name, row.user, round(10 * row.rates.requests)) for row in seen.keys]
        assert counts == [("e/secret", "shop", 4), ("e/own", "watcher", 3)]

        own = await top("watcher")
        assert own.restricted and [row.name for row in own.keys] == ["e/own"]
        later = await top("root", limit=1)  # The total grows, because the calls of Top count too.
        assert seen.total.requests < own.total.requests < later.total.requests
        for request in {}, {"user": "shop"}, {"prefix": b"e/s"}, {"local": True}:
            shown = str(await top("watcher", **request))
            assert "secret" not in shown and "shop" not in shown
        assert is_denial(await top("shop"))

        third.kill()
        await cluster.sleep(1.0)
        assert (await top("root")).missing_nodes == [third.name]

    run(scenario, etcd=True)


@pytest.mark.deep
def test_large_deletes_and_throttled_users_are_events_whose_details_only_admins_see() -> None:
    async def scenario(cluster: Cluster) -> None:
        admin, _ = await enable(cluster)
        for start in range(0, 1000, 50):
            await admin.put_many({f"e/secret/{n}": "" for n in range(start, start + 50)})
        await turn_on(cluster, *USERS, PolicyChange(edit_user={"name": "shop", "operations_per_s": 2}))
        await cluster.sleep(PERIOD_S)  # Only the first requests of a period are certain to be sampled.
        host, shop = cluster.nodes[0], as_user("shop")
        await etcd_call(host, "KV/DeleteRange", etcd.DeleteRangeRequest(key=b"secret/", range_end=b"secret0"), shop)
        results = [await etcd_call(host, "KV/Range", etcd.RangeRequest(key=b"k"), shop) for _ in range(10)]
        assert sum(is_error(each, Known.TOO_MANY_REQUESTS) for each in results) > 1
        throttled = (await call(host, TOP, TopRequest(order="THROTTLED"), ROOT)).users[0]
        assert throttled.name == "shop" and throttled.rates.throttled > 0
        await cluster.sleep(RECORDED_S)

        kinds = "keys_deleted", "user_throttled"
        deleted, limited = [each for each in await cluster.client().events() if each.kind in kinds]
        assert deleted.user == limited.user == "shop"
        assert "deleted 1,000 keys at revision" in deleted.message and 'the prefix "e/secret/"' in deleted.message
        assert limited.message.endswith("the limit of 2 operations per second on n1.")
        redacted = [each for each in await cluster.client(token=token_of("watcher")).events() if each.kind in kinds]
        assert len(redacted) == 2 and not any(word in str(redacted) for word in ("shop", "secret", "127.0.0.1"))

    run(scenario, etcd=True)


@pytest.mark.deep
def test_a_write_is_audited_once_and_without_its_value(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: Cluster) -> None:
        await enable(cluster)
        await turn_on(cluster, *USERS)
        for host in cluster.nodes:
            await etcd_call(host, "KV/Put", etcd.PutRequest(key=b"pay/1", value=b"hidden"), as_user("shop"))
        client = cluster.client()
        await client.put("other", "hidden")
        await client.delete("e/pay/1")

    caplog.set_level(logging.INFO, "ostraka.audit")
    run(scenario, etcd=True, access=replace(ACCESS, audit_prefixes=(b"e/pay/",)))
    written = [(each["user"], each["operation"], each["key"], each["outcome"]) for each in lines(caplog, "write")]
    assert written == [*[("shop", "put", "e/pay/1", "applied")] * 3, ("root", "delete", "e/pay/1", "applied")]
    assert "hidden" not in str(lines(caplog, "write"))


@pytest.mark.deep
def test_delete_many_is_an_event_with_the_time_of_its_first_request() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        keys = [f"k/{number:04}" for number in range(2500)]
        for start in range(0, len(keys), 50):
            await client.put_many(dict.fromkeys(keys[start : start + 50], ""))
        await client.delete_many(keys[:1250])
        await cluster.sleep(5.0)
        await client.delete_many(keys[1250:])
        await cluster.sleep(PAUSE_S + RECORDED_S)

        first, total = [each for each in await client.events() if each.kind == "keys_deleted"]
        assert "deleted 2,500 keys" in total.message and 'between "k/0000" and "k/2499"' in total.message
        assert total.time_ms == pytest.approx(first.time_ms, abs=500)

    run(scenario, size=1)


@pytest.mark.deep
def test_the_revisions_of_a_restore_are_no_writes() -> None:
    async def scenario(cluster: Cluster) -> None:
        step = {"key": b"k", "run": 1}
        rows = {"keys": [b"k"], "values": [b""], "create_revisions": [1], "mod_revisions": [10**5], "versions": [1]}
        await cluster.sleep(3.0)
        for command in (
            Command(restore_begin={**step, "backup": "shop"}),
            Command(restore_import={**step, "rows": {**rows, "lease_ids": [0]}}),
            Command(restore_finish={**step, "revision": 10**6}),
        ):
            await succeed(cluster, command)
            await cluster.sleep(3.0)
            assert cluster.nodes[0].up.replicas.hosted[1].load.writes_per_s == 0

        await succeed(cluster, Command(put={"key": b"k"}))
        await cluster.sleep(3.0)
        assert 0 < cluster.nodes[0].up.replicas.hosted[1].load.writes_per_s < 1

    run(scenario, size=1)


@pytest.mark.deep
def test_a_write_that_waits_for_the_followers_is_logged_as_slow_consensus(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client_through(cluster.must_lead)
        await client.put("k", "fast")
        caplog.clear()
        cluster.cut_off([cluster.must_lead], 0.7)
        await client.put("k", "slow")

    caplog.set_level(logging.INFO, "ostraka.requests")
    run(scenario)
    line = lines(caplog, "slow request")[0]
    assert (line["operation"], line["key"]) == ("put", "k") and line["consensus_ms"] > 0.9 * line["total_ms"]


@pytest.mark.deep
def test_the_load_of_a_queue_belongs_to_the_user_and_the_host_of_its_worker() -> None:
    async def scenario(cluster: Cluster) -> None:
        await turn_on(cluster, *USERS)
        queue = cluster.client(token=token_of("shop")).queue("mail")
        await queue.put_many(["a", "b", "c"])
        await cluster.sleep(11.0)
        for _ in range(3):
            job = await queue.take(timeout=1)
            await job.ack()

        seen = await call(cluster.nodes[0], TOP, TopRequest(prefix=b"_recipes/"), as_user("root"))
        assert [(row.name, round(10 * row.rates.requests)) for row in seen.users] == [("shop", 6)]
        assert [bool(row.name) for row in seen.hosts] == [True]

    run(scenario, etcd=True)
