"""The parts of a node that exist only after the cluster is formed."""

from dataclasses import dataclass
from math import inf

from ostraka_server.routing.coordination.txn.coordinator import Coordinator
from ostraka_server.services.cluster.control_plane import ControlPlane
from ostraka_server.services.hosting.replicas import Replicas
from ostraka_server.services.queues.census import Census
from ostraka_server.services.quotas.keeper import QuotaKeeper
from ostraka_server.services.status.reporter import Reporter


@dataclass(frozen=True, slots=True)
class Serving:
    """The components that need the cluster ID or the open replicas. A node has either all of them or none.

    Status, load and metrics must be available earlier, so they take a function that returns this object or None.
    """

    replicas: Replicas
    transactions: Coordinator
    control: ControlPlane
    reporter: Reporter
    quotas: QuotaKeeper
    census: Census | None = None
    """The source of the metrics of queues, or None if those are turned off."""
    since: float = -inf
    """When the node began to serve, by its monotonic clock."""
