"""Delivers snapshots to hosted replicas, and observes their progress."""

from ostraka_server.replica.disk.store import complete, take


def has_caught_up(nodes, node, shards):
    """Return whether a node has exactly these shards, in the state of their leaders."""
    return node.shards == shards and all(
        (leader := nodes.leader(number))
        and node.group(number).has_own_store
        and node.group(number).machine.digest == leader.group(number).machine.digest
        for number in (0, *shards)
    )


def received(hosted):
    """Return the image and slot of a shard's last checkpoint, as if another node had sent it."""
    slot, digest, copied = take(hosted.files.factory)
    image = hosted.files.factory.receive()
    image.write(0, copied.read(0, copied.size))
    assert complete(image, digest, hosted.files.owner)
    return image, slot


async def lose(node, hosted):
    """Discard the replica's state, and wait until it is no longer the leader."""
    hosted.group.applier.lose()
    await node.until(lambda: not hosted.group.leads)
