"""A service whose responses carry load reports."""

from ostraka._util.clock import BootClock
from ostraka_server.api.grpc.handlers import Handler, Handlers, in_service
from ostraka_server.api.grpc.orca import LoadService
from tests.server.api.loads import SteadyLoad

METHOD = "/test.Service/Echo"


async def _echo(request: bytes, context: object) -> bytes:
    return request


def reporting_handlers(load: SteadyLoad) -> Handlers:
    return in_service("test.Service", {"Echo": Handler(_echo)}) | LoadService(load, BootClock()).handlers()
