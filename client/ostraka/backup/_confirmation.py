"""Compares the rows of a cut with the row hashes of the replicas.

A backup reads each page from a single replica, which may have diverged. Every voter therefore hashes its shard at the
cut's revision. The hashes on which the voters agree must add up to the hash of the cut, which also covers the rows that
earlier cuts have read. Leases and settings are not compared.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from ostraka._core.state.base import core_of
from ostraka._protocol import row_hash
from ostraka._protocol.key_ranges import SMALLEST_KEY
from ostraka._protocol.position import Position
from ostraka.backup._replica_checks import hash_shard
from ostraka.backup.job import BackupRejected
from ostraka.backup.model import Confirmation
from ostraka.errors import OstrakaError, Retryable
from ostraka.v1.check_pb2 import HashRangeResponse
from ostraka.v1.cluster_pb2 import Node, Shard
lazy from ostraka.aio import Client

SHARDS_AT_ONCE: Final = 16
"""The number of shards that are hashed concurrently."""

_AGREEING_REPLICAS_MIN: Final = 2
"""The number of independent replicas that confirm a shard. One alone may be the replica from which it was read."""


class BackupContradicted(BackupRejected):
    """The replicas contradict the rows that were read for a backup. The file is unchanged."""

    def __str__(self) -> str:
        return (
            f"the backup was not written, because {self.args[0]}. Run `ostraka check`, and create a new backup once "
            "the replicas agree. To save the rows as they are, pass --no-confirm (should_confirm=False)"
        )


class HashedReplica(NamedTuple):
    """A replica, and the consecutive key ranges in which it has hashed its shard."""

    shard: int
    address: str
    is_leader: bool
    parts: Sequence[HashRangeResponse]


class _Count(NamedTuple):
    """A hash of a shard, and the number of independent replicas that have returned it."""

    row_hash: int
    replicas: int


@dataclass(slots=True)
class _Votes:
    """The hashes that the voters of one shard have returned."""

    shard: int
    hashes: dict[str, int] = field(default_factory=dict)
    """The hash that each node has returned, by the name of the node."""
    replicas: dict[str, HashedReplica] = field(default_factory=dict)
    """The replica behind each hash, by the name of its node."""
    copies: set[str] = field(default_factory=set)
    """The nodes whose replica is a copy of another one, and has not been compared since."""
    problem: str = "it has no second replica"
    """The reason to report if fewer than two independent replicas agree."""

    def tally(self) -> list[_Count]:
        """Return each hash with its number of independent replicas, the most common one first."""
        # A hash that only copies have returned is included, with a count of 0.
        counts = Counter(dict.fromkeys(self.hashes.values(), 0))
        counts.update(value for node, value in self.hashes.items() if node not in self.copies)
        return [_Count(value, replicas) for value, replicas in counts.most_common()]


class ReplicaHashes:
    """The row hashes of all voters at one position. Obtain them from `ask_replicas`."""

    def __init__(self, votes: Sequence[_Votes]) -> None:
        self._votes = votes

    def sources(self) -> list[HashedReplica]:
        """Return a replica of each shard that has the most common hash. A follower is preferred, as it is less busy."""
        chosen = []
        for votes in self._votes:
            tally = votes.tally()
            if tally:
                winner = tally[0]
                agreeing = (
                    replica for node, replica in votes.replicas.items() if votes.hashes[node] == winner.row_hash
                )
                chosen.append(min(agreeing, key=lambda replica: replica.is_leader))
        return chosen

    def differ_from(self, cut_hash: int) -> bool:
        """Return whether any replica contradicts the hash of a cut, or another replica."""
        try:
            return bool(self.confirm(cut_hash).dissent)
        except BackupContradicted:
            return True

    def confirm(self, cut_hash: int) -> Confirmation:
        """Compare the row hash of a cut with those of the replicas. Raises BackupContradicted."""
        agreed = list[int]()
        dissent = list[str]()
        gaps = list[str]()
        for votes in self._votes:
            tally = votes.tally()
            if not tally or tally[0].replicas < _AGREEING_REPLICAS_MIN:
                gaps.append(f"shard {votes.shard}: {votes.problem}")
            if not tally:
                continue

            winner, *losers = tally
            agreed.append(winner.row_hash)
            if losers:
                if losers[0].replicas == winner.replicas:
                    raise BackupContradicted(f"the replicas of shard {votes.shard} differ, and none has a majority")
                outvoted = sorted(node for node, value in votes.hashes.items() if value != winner.row_hash)
                dissent.append(f"shard {votes.shard} has other rows on {', '.join(outvoted)}")

        # The cut has one hash for all shards, so it can be compared only if every shard has returned one.
        if len(agreed) == len(self._votes) and row_hash.combine(*agreed) != cut_hash:
            raise BackupContradicted("; ".join(["its rows differ from those of the replicas", *dissent]))
        return Confirmation(is_confirmed=not gaps, reason=gaps[0] if gaps else "", dissent="; ".join(dissent))


async def ask_replicas(client: Client, position: Position, *, by_sums: bool = False) -> ReplicaHashes:
    """Let every voter hash its shard at a position. A replica that fails is left out.

    `by_sums` selects the cheaper row sum instead of the row hash, as in `hash_shard`.
    """
    nodes = (await client.nodes()).nodes
    poll = _Poll(client, position, nodes, by_sums=by_sums)
    shards = (await client.shards()).shards
    return ReplicaHashes(await asyncio.gather(*map(poll.ask_voters, shards)))


class _Poll:
    """Requests the hashes at one position, and skips the nodes that do not respond."""

    def __init__(self, client: Client, position: Position, nodes: Sequence[Node], *, by_sums: bool) -> None:
        self._client = client
        self._position = position
        self._by_sums = by_sums
        self._concurrency = asyncio.Semaphore(SHARDS_AT_ONCE)

        # If a name is listed more than once, the entry that is reachable counts.
        listed = {node.node: node.client_address for node in nodes}
        reachable = {node.node: node.client_address for node in nodes if node.reachable}
        self._addresses = listed | reachable
        self._silent = listed.keys() - reachable.keys()
        """The nodes that are unreachable or have timed out. Each would otherwise cost a timeout for every shard."""

    async def ask_voters(self, shard: Shard) -> _Votes:
        """Collect the hashes of one shard."""
        revision = self._position.revision_of_range(shard.start or SMALLEST_KEY, shard.end)
        if revision is None:
            return _Votes(shard.shard, problem="it was split meanwhile")

        votes = _Votes(shard.shard)
        async with self._concurrency:
            await asyncio.gather(*(self._add_vote(votes, shard, revision, node) for node in shard.replica_nodes))
        return votes

    async def _add_vote(self, votes: _Votes, shard: Shard, revision: int, node: str) -> None:
        """Add the hash of one replica to `votes`, or the reason why it is missing."""
        if node in self._silent:
            votes.problem = f"node {node} does not respond"
            return

        core = core_of(self._client)
        began = core.clock.now()
        parts = list[HashRangeResponse]()
        try:
            found = await hash_shard(
                self._client,
                shard.shard,
                node=node,
                revision=revision,
                by_sums=self._by_sums,
                on_part=parts.append,
            )
        except OstrakaError as error:
            votes.problem = f"node {node} could not hash it ({error.why})"
            has_timed_out = isinstance(error, Retryable) and core.clock.now() - began >= core.timeout
            if has_timed_out:
                self._silent.add(node)
            return

        if (found.start, found.end) != (shard.start, shard.end):
            votes.problem = "it was split meanwhile"
            return

        address = self._addresses.get(node, "")
        votes.hashes[node] = found.row_hash
        votes.replicas[node] = HashedReplica(shard.shard, address, is_leader=node == shard.leader_node, parts=parts)
        if found.is_unconfirmed_copy:
            votes.copies.add(node)
            votes.problem = f"its replica on node {node} is a new copy"
