"""Makes a node behave like the previous release, which rejects entries and stores above its feature level.

The imitation differs from today's code only in the level that it supports.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from ostraka_server.base.levels import MINIMUM
from ostraka_server.base.values import Entry
from ostraka_server.node.node import Node
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.peers.admission.member_levels import SupportedLevel
from ostraka_server.wire.entry_pb2 import Entry as Payload
from ostraka_server.wire.replica_pb2 import Hello
from tests.simulation.violation import Violation


def imitate(node: Node, level: int = MINIMUM) -> None:
    """Make a node that has not started yet support no higher level than this."""
    handshake: Any = node.handshake
    handshake.levels.known[node.config.node] = SupportedLevel(level, 0.0)
    create_hello = handshake.hello

    def hello() -> Hello:
        message: Hello = create_hello()
        message.feature_level = level
        return message

    handshake.hello = hello


def forbid_higher_levels(node: str, groups: Mapping[int, Group]) -> None:
    """Raise `Violation` if the node's stores, or any entry that it applies from now on, have a higher level."""
    for group in groups.values():
        _check_level(node, group, group.machine.level)
        followed: Any = group
        followed.applier._apply = partial(_applied, followed.applier._apply, node, group)


def _applied(apply: Callable[[Entry], None], node: str, group: Group, entry: Entry) -> None:
    _check_level(node, group, max(Payload.FromString(entry.payload).format, group.machine.level))
    apply(entry)


def _check_level(node: str, group: Group, level: int) -> None:
    if level > MINIMUM:
        why = f"{node}, which supports only level {MINIMUM}, encounters level {level} in group {group.id}"
        raise Violation("Level", why)
