"""A fake source of load reports."""

from ostraka.v1.load_pb2 import LoadReport


class SteadyLoad:
    """An `ostraka_server.api.grpc.orca.Load`. A test that changes `utilization` must also increment `number`."""

    def __init__(self, utilization: float = 0.5) -> None:
        self.number = 1
        self.utilization = utilization

    def report(self) -> bytes:
        return LoadReport(application_utilization=self.utilization, rps_fractional=100).SerializeToString()
