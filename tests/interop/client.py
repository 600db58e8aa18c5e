"""Makes calls with grpcio. check_grpc_clients.py describes the arguments, the input and the output."""

import asyncio
import json
import sys
from pathlib import Path

import grpc


async def make(channel, call):
    requests, responses = [each.encode() for each in call["requests"]], []
    options = {
        "timeout": call["timeout_ms"] / 1000,
        "compression": grpc.Compression.Gzip if call["gzip"] else None,
        "metadata": [
            (key, bytes.fromhex(text) if key.endswith("-bin") else text) for key, text in call["metadata"].items()
        ],
    }
    try:
        if call["style"] == "unary":
            responses.append(await (rpc := channel.unary_unary(call["path"])(requests[0], **options)))
        else:
            rpc = channel.stream_stream(call["path"])(**options)
            for request in requests:
                await rpc.write(request)
                if call["style"] != "stream" and (response := await rpc.read()) is not grpc.aio.EOF:
                    responses.append(response)
            if call["style"] == "cancel":
                rpc.cancel()
            else:
                await rpc.done_writing()
                while (response := await rpc.read()) is not grpc.aio.EOF:
                    responses.append(response)
    except grpc.RpcError, asyncio.InvalidStateError:
        pass
    trailers = {key: each.hex() if key.endswith("-bin") else each for key, each in await rpc.trailing_metadata()}
    return {
        "code": (await rpc.code()).value[0],
        "message": await rpc.details(),
        "responses": [each.decode() for each in responses],
        "trailers": trailers,
    }


async def work(channel, call):
    return [await make(channel, call) for _ in range(call["rounds"])]


async def main(address, *files):
    if files:
        ca, certificate, key = (Path(each).read_bytes() for each in files)  # noqa: ASYNC240
        channel = grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(ca, key, certificate))
    else:
        channel = grpc.aio.insecure_channel(address)
    while line := await asyncio.to_thread(sys.stdin.readline):
        call = json.loads(line)
        results = await asyncio.gather(*(work(channel, call) for _ in range(call["workers"])))
        print(json.dumps([result for each in results for result in each]), flush=True)  # noqa: T201


asyncio.run(main(*sys.argv[1:]))
