"""A gRPC service for independent clients, on the node's RPC engine. Its messages are plain bytes, so it needs no stubs.

Usage: python -m tests.interop.service ADDRESS AGING_ADDRESS [CERTIFICATES]

Connections to AGING_ADDRESS get GOAWAY after `AGE_MS`. With a directory of CERTIFICATES, both ports require mutual TLS.
"""

import asyncio
import sys
from pathlib import Path

import uvloop

from ostraka.errors import Status
from ostraka_server.api.grpc.handlers import Handler, in_service
from ostraka_server.api.grpc.interceptor import RpcStats
from ostraka_server.api.grpc.policy import native_policy
from ostraka_server.api.grpc.server import listen, new_server
from ostraka_server.base.config import Address, Limits, Tls
from ostraka_server.base.tls.certificates import Certificates

AGE_MS = 500
PEER_DELAY_MS = 10
STATS = RpcStats()


async def echo(request, context):
    """Return the request, and return the metadata whose names start with `echo-` as trailers."""
    context.set_trailing_metadata([each for each in context.invocation_metadata() if each[0].startswith("echo-")])
    return request


async def fail(request, context):
    await context.abort(Status.FAILED_PRECONDITION, request.decode())


async def peer(request, context):
    """Return the client's address after a delay, so that a number of calls outlasts a connection on any machine."""
    await asyncio.sleep(PEER_DELAY_MS / 1000)  # noqa: TID251
    return context.peer().encode()


async def sleep(request, context):
    await asyncio.Event().wait()


async def idle(request, context):
    """Respond when no other handler is running."""
    while sum(each.started - each.handled.total() for each in STATS.values()) > 1:  # noqa: ASYNC110
        await asyncio.sleep(0.01)  # noqa: TID251
    return b""


async def join(requests, context):
    return b"".join([request async for request in requests])


async def split(request, context):
    for part in request.split(b","):
        yield part


async def chat(requests, context):
    """Return each request, but fail at one that starts with `!`."""
    async for request in requests:
        if request.startswith(b"!"):
            await fail(request[1:], context)
        yield request


def handlers():
    methods = {each.__name__.title(): Handler(each) for each in (echo, fail, peer, sleep, idle)}
    methods["Join"] = Handler(join, streams_requests=True)
    methods["Split"] = Handler(split, streams_responses=True)
    methods["Chat"] = Handler(chat, streams_requests=True, streams_responses=True)
    return in_service("interop.Test", methods)


async def serve(address, aging_address, directory=None):
    certificates, limits, servers = None, Limits(), []
    if directory is not None:
        files = {"cert": "n1.crt", "key": "n1.key", "ca": "ca.crt", "client_ca": "client-ca.crt"}
        certificates = Certificates(Tls(**{setting: Path(directory, name) for setting, name in files.items()}))
    for each, age_ms in (aging_address, AGE_MS), (address, None):
        policy = native_policy(limits)._replace(age_ms=age_ms)
        servers.append(new_server(limits, handlers(), STATS, policy=policy, certificates=certificates))
        listen(servers[-1], Address.parse(each), certificates=certificates)
        await servers[-1].start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(serve(*sys.argv[1:]))
