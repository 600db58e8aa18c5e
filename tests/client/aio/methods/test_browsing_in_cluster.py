"""`ls` and `history` in a cluster: the times of versions at every node, and the lists of restricted users."""

import pytest

from ostraka import PermissionDenied
from ostraka.v1.access_pb2 import ADMIN, READ, WRITE, AccessGrant
from ostraka_server.base.config import Placement
from tests.simulation.stack.helpers.access_setup import new_user, token_of, turn_on
from tests.simulation.stack.helpers.membership import ready
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation


@pytest.mark.deep
def test_every_node_reports_the_times_of_versions_until_they_are_compacted():
    async def times(client):
        return [each.time and each.time.timestamp() async for each in client.history("k")]

    async def scenario(cluster):
        client = await ready(cluster)
        expected = []
        others = []
        for value in ("1", "2", None, "3"):
            await (client.put("k", value) if value else client.delete("k"))
            expected.insert(0, cluster.must_lead.up.replicas.groups[1].machine.written_at_ms // 1000)
            await cluster.sleep(1)
            await client.put("other", "")
            others.append(await client.position())
        assert len(set(expected)) == 4

        await client.split("c")
        await cluster.until(lambda: len(cluster.groups(2)) == 3, 60)  # The fourth node forwards the reads.
        for host in cluster.alive:
            assert await times(cluster.client_through(host)) == expected

        await client.compact(others[1])
        assert await times(client) == [*expected[:2], None]

    run(scenario, size=4, placement=Placement(replicas=3))


@pytest.mark.deep
def test_a_user_lists_what_it_may_read_and_is_denied_the_rest():
    async def names(client, prefix=""):
        return [entry.key.decode() async for entry in client.ls(prefix)]

    async def scenario(cluster):
        client = await ready(cluster)
        await client.put_many(dict.fromkeys(["a/1", "a/2", "a/3", "b/1", "z/1"], ""))
        await client.split("m")
        spans = [(b"a/1", b"a/2"), (b"a/3", b"a/4"), (b"z", b"")]
        reads = [AccessGrant(permission=READ, start=start, end=end) for start, end in spans]
        await turn_on(
            cluster,
            *new_user("ann", [*reads, AccessGrant(permission=WRITE)]),
            *new_user("boss", [*reads, AccessGrant(permission=ADMIN)]),
        )
        ann = cluster.client(token=token_of("ann"))
        boss = cluster.client(token=token_of("boss"))

        assert await names(ann) == ["a/", "z/"]
        assert await names(ann, "a/") == ["a/1", "a/3"]
        assert await names(boss) == ["a/", "b/", "z/"]
        await ann.delete("z/1")
        assert [each.kind async for each in ann.history("z/1")] == ["delete", "put"]
        for denied in (ann.ls("b/"), ann.history("a/2")):
            with pytest.raises(PermissionDenied):
                await anext(denied)

        await boss.access.set_mode("audit")
        assert await names(ann) == ["a/", "b/"]

    run(scenario, size=1)
