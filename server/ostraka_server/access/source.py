"""The policy that this node enforces, and whether it is recent enough to serve clients."""

from __future__ import annotations

from collections.abc import Callable

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.access.policy import Policy


class PolicySource:
    """Provides the node's policy from the start of the process. Reading its attributes costs nothing."""

    def __init__(self) -> None:
        self.policy = Policy()
        """It is replaced by a new object on each change."""
        self.rejection: Reply | None = None
        """The error for clients while the policy is unknown or too stale. It applies whatever `policy.mode` is."""
        self.listeners: list[Callable[[], object]] = []
        """Called after `policy` has been replaced, and when `rejection` has changed."""
