"""Observes where the leaders of a simulated cluster are."""

from ostraka_server.routing.gateway.routing import SYSTEM_GROUP


def leaders(cluster):
    return [cluster.leader_of(number) for number in cluster.group_numbers if number != SYSTEM_GROUP]


def ballots(cluster):
    return [max(group.replica.ballot for group in cluster.groups(number)) for number in cluster.group_numbers]


async def assert_no_election(cluster, seconds):
    before = ballots(cluster)
    await cluster.sleep(seconds)
    assert ballots(cluster) == before


async def avoided(client):
    """Return the reasons that `ostraka placement` gives for the first shard."""
    return "\n".join((await client.nodes()).shards[1].avoided_leaders)
