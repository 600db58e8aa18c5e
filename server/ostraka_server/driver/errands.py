"""Requests between the nodes of a cluster, over the connections of their replicas: a fraction of what a gRPC call
costs.

They may be lost, and may come twice, as all that replicas say. Who asks gives up in time, and asks for nothing that
does harm if it is done again."""

from __future__ import annotations

from dataclasses import dataclass

from ostraka_server.values import NO_BALLOT, Ballot


@dataclass(frozen=True, slots=True)
class Errand:
    """Have the shard's leader, which the receiver is thought to be, carry this out."""

    nonce: int
    command: bytes
    timeout_ms: int
    ballot: Ballot = NO_BALLOT


@dataclass(frozen=True, slots=True)
class ErrandDone:
    """The reply to the errand of this nonce."""

    nonce: int
    reply: bytes
    ballot: Ballot = NO_BALLOT


ErrandMessage = Errand | ErrandDone
