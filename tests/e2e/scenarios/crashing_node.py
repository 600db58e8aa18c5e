"""Runs a node that kills itself at a given step of a cross-shard transaction.

Usage: `python -m tests.e2e.scenarios.crashing_node MOMENT TIMES COMMAND...`, where COMMAND starts a node.
"""

import os
import runpy
import signal
import sys
from typing import Any

from ostraka_server.routing.gateway.shard_client import ShardClient

MOMENTS = tuple(f"{when} {step}" for step in ("stage", "commit", "resolve", "forget") for when in ("before", "after"))
"""The crash points of a transaction's coordinator."""


def main() -> None:
    moment = sys.argv[1]
    times = int(sys.argv[2])
    module, *arguments = sys.argv[sys.argv.index("-m") + 1 :]

    request, hits = ShardClient.request, 0

    def reach(now: str) -> None:
        nonlocal hits
        hits += now == moment
        if hits == times:
            os.kill(os.getpid(), signal.SIGKILL)

    async def request_or_crash(self: ShardClient, command: Any, *args: Any, **options: Any) -> Any:
        kind = command.WhichOneof("request")
        reach(f"before {kind}")
        reply = await request(self, command, *args, **options)
        reach(f"after {kind}")
        return reply

    ShardClient.request = request_or_crash  # type: ignore[method-assign]
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__")


if __name__ == "__main__":
    main()
