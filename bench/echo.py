"""Three grpcio processes that echo `KV.Put` and `KV.Get`. Their rate is an upper bound for a node's unary RPCs.

Usage: python -m bench.echo BASE_PORT
"""

from __future__ import annotations

import gc
import multiprocessing
import sys

import grpc
import uvloop

from bench.clusters import NODES


async def _echo(request: bytes, context: object) -> bytes:
    return request


async def _serve(port: int) -> None:
    echo: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(_echo)
    methods = {"Put": echo, "Get": echo}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("ostraka.v1.KV", methods)])
    server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    gc.freeze()
    await server.wait_for_termination()


def _run(port: int) -> None:
    uvloop.run(_serve(port))


if __name__ == "__main__":
    for node in range(1, NODES + 1):
        multiprocessing.Process(target=_run, args=(int(sys.argv[1]) + node,)).start()
