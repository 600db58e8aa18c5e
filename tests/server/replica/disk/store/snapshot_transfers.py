"""Copies a snapshot from one store to another."""

from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import Delta, MachineState, Row
from ostraka_server.replica.disk.store import ConnectionFactory, Owner, Store, complete, take

SENDER, RECEIVER = Owner("c", "n1", 7), Owner("c", "n2", 7)


def write(store: Store, slot: int, **rows: bytes) -> None:
    changes = {key.encode(): Row(key.encode(), value, 2, 2, 1) for key, value in rows.items()}
    store.write(Delta(changes, (), {}, MachineState(slot, slot + 1, bytes(16), HIGHEST)))


def transfer(sender: ConnectionFactory, receiver: ConnectionFactory, owner: Owner = RECEIVER) -> bool:
    """Transfer a snapshot in pieces, the last one shorter, and return whether it arrived intact."""
    _, digest, image = take(sender)
    received = receiver.receive()
    for offset in range(0, image.size, 3000):
        received.write(offset, image.read(offset, 3000))
    whole = complete(received, digest, owner)
    if whole:
        receiver.replace(received)
    return whole
