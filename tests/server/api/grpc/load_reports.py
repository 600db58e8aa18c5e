"""A service whose responses carry load reports."""

from collections.abc import Callable

import grpc

from ostraka._util.clock import BootClock
from ostraka_server.api.grpc.orca import LoadService
from tests.server.api.loads import SteadyLoad

METHOD = "/test.Service/Echo"


async def _echo(request: bytes, context: object) -> bytes:
    return request


def adding(load: SteadyLoad) -> Callable[[grpc.aio.Server], None]:
    def add(server: grpc.aio.Server) -> None:
        echo = {"Echo": grpc.unary_unary_rpc_method_handler(_echo)}
        handlers = grpc.method_handlers_generic_handler("test.Service", echo), LoadService(load, BootClock()).handler()
        server.add_generic_rpc_handlers(handlers)

    return add
