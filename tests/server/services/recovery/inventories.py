"""The reports of the nodes that have survived the loss of a quorum."""

from ostraka.v1.recovery_pb2 import InspectedReplica, InspectResponse
from ostraka_server.rules.membership.directory import Directory, NodeRecord
from ostraka_server.services.recovery.plan import Inventory

NODES = [NodeRecord(number, 100 + number, f"n{number}") for number in range(1, 6)]
DIRECTORY = Directory.of_founders(NODES).with_nodes()
SYSTEM = InspectedReplica(group=0, is_open=True, has_state=True, epoch=1, promised_epoch=1, voters=[101, 102, 103])


def copy(*voters: int, **fields: object) -> InspectedReplica:
    """Return a replica of shard 1 that has a store."""
    defaults = {"group": 1, "is_open": True, "has_state": True, "epoch": 1, "promised_epoch": 1, "revision": 10}
    return InspectedReplica(voters=voters, **{**defaults, **fields})


def inventory(*replicas: InspectedReplica, directory: Directory = DIRECTORY) -> Inventory:
    """Return the inventory of the survivors n1, n2 and so on, each with one of these replicas of shard 1."""
    reports = (InspectResponse(shards=[{"shard": 1}], highest_shard=2, replicas=[SYSTEM, each]) for each in replicas)
    return Inventory(directory, dict(zip(directory.nodes, reports, strict=False)))
