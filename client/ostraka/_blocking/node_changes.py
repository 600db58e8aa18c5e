"""The part of the blocking client on which its generated methods for changes of nodes depend."""

from typing import Protocol

from ostraka._aio.methods.admin import Progress
from ostraka._protocol.codec import Duration
from ostraka.v1 import cluster_pb2


class ChangeWaiter(Protocol):
    """Waits for a change of the nodes. `Client` implements this, and its generated base class cannot import it."""

    def wait_for_change(
        self,
        change: cluster_pb2.ChangeResponse,
        *,
        progress: Progress | None = None,
        wait_timeout: Duration | None = None,
        timeout: Duration | None = None,
    ) -> cluster_pb2.NodesResponse: ...
