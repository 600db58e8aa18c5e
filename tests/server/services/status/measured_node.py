"""A node's load report, with inputs that the test controls."""

from ostraka.errors import Status, to_wire
from ostraka.v1.common_pb2 import NO_LEADER
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.load_pb2 import LoadReport
from ostraka_server.base.config import Limits
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.services.status.node_load import MEASURE_INTERVAL_S, NodeLoad
from tests.rigs.clocks import ManualClock


class Node:
    """A `NodeLoad` with its inputs."""

    def __init__(self, cpu: float = 0.0) -> None:
        self.clock, self.cpu = ManualClock(), cpu
        self.gateway = Gateway(node="n1", limits=Limits(), clock=self.clock)
        self.load = NodeLoad(self.gateway, self.clock, lambda: self.cpu, lambda: None)

    def after(self, seconds: float, *, cpu: float = 0.0, requests: float = 0.0, errors: float = 0.0) -> LoadReport:
        """Run for `seconds` at these rates per second, and return the report."""
        rejection = Reply(error=to_wire(Status.UNAVAILABLE, "", reason=NO_LEADER))
        for _ in range(round(seconds / MEASURE_INTERVAL_S)):
            self.clock.advance(MEASURE_INTERVAL_S)
            self.cpu += cpu * MEASURE_INTERVAL_S
            self.gateway.tally.count("get", Reply(), round(requests * MEASURE_INTERVAL_S))
            self.gateway.tally.count("get", rejection, round(errors * MEASURE_INTERVAL_S))
            report = LoadReport.FromString(self.load.report())
        return report
