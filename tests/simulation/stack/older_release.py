"""Makes a node of today's code do as releases do that know no feature level but the first: they tell nothing of levels,
take no notice of what others tell, and refuse entries and stores of a higher one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from ostraka_server.levels import Level
from ostraka_server.node.node import Node
from ostraka_server.peers.member_levels import Known
from ostraka_server.shard.group import Group
from ostraka_server.values import Entry
from ostraka_server.wire.entry_pb2 import Entry as Payload
from ostraka_server.wire.replica_pb2 import Hello
from tests.simulation.violation import Violation

_FIELDS = ("feature_level", "cluster_level", "asked_level")


def silence(node: Node) -> None:
    """A node that does not run yet."""
    handshake: Any = node.handshake
    handshake.levels.known[node.config.node] = Known(Level.FIRST, 0.0)
    handshake.hello = partial(_without_levels, handshake.hello)
    hear = handshake.on_hello
    handshake.on_hello = lambda hello: hear(_without_levels(partial(_copy, hello)))


def refuse(node: str, groups: Mapping[int, Group]) -> None:
    """What is on its disk, and what it is given to apply from now on. It must not come to that while it takes part."""
    for group in groups.values():
        if group.machine.level > Level.FIRST:
            raise _reached(node, group, group.machine.level)
        followed: Any = group
        followed.applier._apply = partial(_applied, followed.applier._apply, node, group)


def _without_levels(made: Callable[[], Hello]) -> Hello:
    hello = made()
    for field in _FIELDS:
        hello.ClearField(field)  # type: ignore[arg-type]
    return hello


def _copy(hello: Hello) -> Hello:
    copy = Hello()
    copy.CopyFrom(hello)
    return copy


def _applied(apply: Callable[[Entry], None], node: str, group: Group, entry: Entry) -> None:
    level = max(Payload.FromString(entry.payload).format, group.machine.level)
    if level > Level.FIRST:
        raise _reached(node, group, level)
    apply(entry)


def _reached(node: str, group: Group, level: int) -> Violation:
    return Violation(
        "Level", f"{node}, whose release knows level {Level.FIRST} only, meets {level} in group {group.id}"
    )
