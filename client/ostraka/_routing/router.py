"""Which node to ask, and what to do about a failure. Nothing here awaits; clock readings and the source of randomness
come in.

What is known is learned from answers, never by polling: the layout and the members when an answer did not fit them
(`stale`), a leader from the header of each answer and from hints. All of it may be wrong at any moment; a wrong guess
costs a forward or a retry, never correctness.

- What only a leader can do goes to the leader of its key's shard where that is known, unless it is ejected: others may
  reach it, and forward.
- Reads, and what any node can do, go to the node that the balancer picks (`_routing/nodes.py`).
- What goes wrong in one of several shards tells nothing of the others at the same node.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import takewhile
from math import ceil
from typing import Final

from ostraka._routing.nodes import Nodes
from ostraka._routing.retries import BACKOFF_MAX_S, BACKOFF_POOR_S, Budget, backoff
from ostraka.balancing import Endpoint
from ostraka.errors import DeadlineExceeded, OstrakaError, Retryable, SessionExpired, Status, from_wire
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.cluster_pb2 import Member, Shard
from ostraka.v1.exchange_pb2 import Error

HINTS_AT_ONCE: Final = 3
"""So many tries of a call follow a hint without delay; then nodes that point at each other must wait like others."""
AVOIDED_S: Final = 5.0
"""So long a shard is not read at the node that was last found without its leader."""
SYSTEM_SHARD: Final = 0
"""Holds no keys."""

_LEADER_GONE: Final = frozenset((pb.NOT_LEADER, pb.NO_LEADER, pb.DEADLINE, pb.WRONG_SHARD))
"""Reasons not to count on the node that gave them as leader of the shard."""
_NODE_GONE: Final = frozenset((pb.SHUTTING_DOWN, pb.NOT_READY))


class Router:
    """What a client knows of its cluster. `now` is always the client clock's, in seconds."""

    def __init__(self, nodes: Nodes, rng: random.Random) -> None:
        self.nodes = nodes
        self.budget = Budget()
        self.stale = True
        """Members and layout are to be asked for: some answer did not fit them."""
        self.layout_changes = 0
        """How often keys have come to be in other shards."""
        self._rng = rng
        self._addresses: dict[str, str] = {}  # node -> client address
        self._layout = 0  # its number, once it is known
        self._starts: list[bytes] = [b""]  # of the shards, ascending; before the layout is known, one shard of all keys
        self._shards: list[int] = [SYSTEM_SHARD]  # the shard that begins at each of them
        self._leaders: dict[int, str] = {}  # shard -> address
        self._last_leaders: dict[int, str] = {}  # The same, but failures do not remove entries.
        self._avoided: dict[int, tuple[Endpoint, float]] = {}  # shard -> node, until when

    def pick(self, key: bytes | None, now: float) -> str:
        """The address to ask about `key`, which is its leader's business; for None, any node's."""
        if key is not None:
            leader = self._leaders.get(self.shard_of(key))
            if leader is not None and not self.nodes.is_ejected(leader):
                return leader
        return self.nodes.pick(now).address

    def last_leader(self, key: bytes) -> str | None:
        """The address of the most recently reported leader of the key's shard, even if calls to it have failed."""
        return self._last_leaders.get(self.shard_of(key))

    def led_by(self, key: bytes, address: str) -> None:
        """Record a report that the node at `address` leads the key's shard."""
        shard = self.shard_of(key)
        self._leaders[shard] = self._last_leaders[shard] = address

    def pick_to_read(self, key: bytes, now: float) -> Endpoint:
        """The node to ask about `key`, which any replica can answer."""
        node = self.nodes.pick(now)
        if self._avoided and (avoided := self._avoided.get(shard := self.shard_of(key))) is not None:
            if avoided[1] <= now:
                del self._avoided[shard]
            elif avoided[0] is node:
                return self.nodes.another((node,)) or node
        return node

    def has_no_leader(self, node: Endpoint, key: bytes, now: float) -> None:
        """So the node has answered a read. Where there are several shards, it may well serve the others."""
        if self.is_divided:
            self._avoided[self.shard_of(key)] = node, now + AVOIDED_S

    def shard_of(self, key: bytes) -> int:
        """The number of the key's shard; `SYSTEM_SHARD` before the layout is known."""
        return self._shards[bisect_right(self._starts, key) - 1]

    @property
    def starts(self) -> Sequence[bytes]:
        """The first key of each shard, in ascending order. That of the first shard is empty."""
        return self._starts

    @property
    def is_divided(self) -> bool:
        """Whether there are several shards, as far as is known."""
        return len(self._starts) > 1

    def key_in(self, shard: int) -> bytes | None:
        """The first key of a shard, or any where it has the first of all; None where the shard is not known."""
        return self._starts[self._shards.index(shard)] if shard in self._shards else None

    def keys_of_some(self, most: int) -> Sequence[bytes]:
        """The first keys of so many shards at most, from all over the layout."""
        return self._starts[:: ceil(len(self._starts) / most)]

    def split_off(self, shard: int) -> Sequence[bytes]:
        """The first keys of the shards that came out of this one, or of those: they follow it, with higher numbers."""
        after = self._shards.index(shard) + 1
        return self._starts[after : after + len(list(takewhile(shard.__lt__, self._shards[after:])))]

    def update(self, members: Iterable[Member], shards: Iterable[Shard], layout: int = 1) -> None:
        """Take over what a node says of the cluster; `layout`: the number of the layout that it knows. An older one
        than is known here counts for nothing."""
        members = list(members)
        self._addresses = {m.node: m.client_address for m in members if m.client_address}
        self.nodes.learn(members)
        present = sorted((s for s in shards if s.shard != SYSTEM_SHARD), key=lambda shard: shard.start)
        if present and layout >= self._layout:
            self._layout = layout
            self.layout_changes += self._shards != [shard.shard for shard in present]
            self._starts = [shard.start for shard in present]
            self._shards = [shard.shard for shard in present]
            self._leaders = {s.shard: s.leader_address for s in present if s.leader_address}
            self._last_leaders |= self._leaders
        self.stale = layout < self._layout

    def forget_cluster(self) -> None:
        """Forget the members and leaders, and accept the next layout whatever its number: the cluster was replaced."""
        self._layout, self.stale = 0, True
        self._addresses, self._leaders, self._last_leaders, self._avoided = {}, {}, {}, {}
        self.nodes.learn(())
        for address in self.nodes.seeds:
            self.nodes.reached(address)

    def answered(self, key: bytes, shard: int, node: str) -> None:
        """`node` answered for the leader of `shard`, in which `key` is; where it was not the one asked, the call had
        been forwarded to it."""
        address = self._addresses.get(node)
        if address is None or shard != self.shard_of(key):
            self.stale = True
        if address is not None:
            shard = shard if self._layout else SYSTEM_SHARD
            self._leaders[shard] = self._last_leaders[shard] = address

    def read(self, key: bytes, shard: int) -> None:
        """A replica of `shard` answered a read, and says that `key` is in it."""
        if shard != self.shard_of(key):
            self.stale = True

    @property
    def is_settled(self) -> bool:
        """Whether members and layout are known, and all nodes are well."""
        return not self.stale and self.nodes.all_are_well

    def after_failure(
        self, error: Error, address: str, key: bytes | None, *, write: bool, attempt: int, now: float
    ) -> float | OstrakaError:
        """What to do about an error from `address` on try number `attempt` (from 1): seconds to wait before picking
        anew, or the exception that ends the call."""
        fault = from_wire(error, write=write, origin=address)
        self._learn(error, address, key, now)
        if not isinstance(fault, Retryable) or isinstance(fault, DeadlineExceeded | SessionExpired):
            return fault
        detail = error.detail
        if detail.retry_after_ms:
            return detail.retry_after_ms / 1000 * self._rng.uniform(1.0, 1.5)
        hinted = detail.leader_address not in ("", address) and not self.nodes.is_ejected(detail.leader_address)
        if hinted and attempt <= HINTS_AT_ONCE:
            return 0.0
        return backoff(self._rng, attempt, most=BACKOFF_MAX_S if self.budget.spend() else BACKOFF_POOR_S)

    def _learn(self, error: Error, address: str, key: bytes | None, now: float) -> None:
        detail = error.detail
        unreachable = detail.reason == pb.REASON_UNSPECIFIED and error.code in (Status.UNAVAILABLE, Status.CANCELLED)
        has_no_leader = key is None and detail.reason == pb.NO_LEADER  # of which shard, a probe of all has to tell
        is_gone = detail.reason in _NODE_GONE or (has_no_leader and not self.is_divided)
        if unreachable:
            self.nodes.eject(address, now, _last_part(error.message), reachable=False)
        elif is_gone:
            self.nodes.eject(address, now, error.message, reachable=True)
        elif not has_no_leader and detail.reason not in (pb.DEADLINE, pb.NOT_LEADER):  # The client also makes these.
            self.nodes.reached(address)
        if unreachable or is_gone or detail.reason in _LEADER_GONE:
            if unreachable or is_gone or not self.is_divided:
                self._leaders = {shard: leader for shard, leader in self._leaders.items() if leader != address}
            elif key is not None and self._leaders.get(self.shard_of(key)) == address:
                del self._leaders[self.shard_of(key)]
            self.stale = True
        if key is not None and detail.leader_address:
            self.led_by(key, detail.leader_address)


def _last_part(message: str) -> str:
    """The cause at the end of what gRPC says: "failed to connect to all addresses; last error: ...: Connection refused
    (111)"."""
    return message.rpartition(": ")[2] or "no reason given"
