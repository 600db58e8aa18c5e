"""The vote of a node that has lost files. "Lost files" in `hosting/DESIGN.md` says when a leader counts it."""

from dataclasses import dataclass

from ostraka_server.base.values import Ballot


@dataclass(frozen=True, slots=True)
class VolatileVote:
    """Like `Accepted`, but the sender will have these slots only for as long as its process runs.

    It is a message of its own, so that a leader that does not know it drops it, and never takes it for durable.
    """

    ballot: Ballot
    slots: tuple[int, ...]
