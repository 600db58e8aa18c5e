"""How busy a node is, as a test says."""

from __future__ import annotations

from ostraka.v1.load_pb2 import LoadReport


class SteadyLoad:
    """An `ostraka_server.api.grpc.orca.Load`; a test may change `utilization`, and has to count `number` then."""

    def __init__(self, utilization: float = 0.5) -> None:
        self.number = 1
        self.utilization = utilization

    def report(self) -> bytes:
        return LoadReport(application_utilization=self.utilization, rps_fractional=100).SerializeToString()
