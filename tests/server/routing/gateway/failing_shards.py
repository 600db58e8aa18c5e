"""A cluster with three shards, one of which fails."""

from contextlib import suppress

from ostraka.errors import OstrakaError

ELECTIONS_S = 4.0
"""After this time, no node relies on a leader from which it receives no messages."""


async def three_shards(cluster):
    """Return a client of the shards 1 (key "a"), 2 (key "i") and a third (key "z"), which have different leaders."""
    client = cluster.client()
    for key in "hp":
        await client.split(key)
    numbers = cluster.group_numbers[1:]
    await cluster.until(lambda: len({cluster.groups(n)[0].leader_node for n in numbers} - {None}) == 3, 60)
    for key in "aiz" * 2:  # Afterwards, the client knows the layout and has a session in each shard.
        await cluster.sleep(0.3)
        await client.put(key, "0")
    return client


async def failing(call):
    with suppress(OstrakaError):
        await call
