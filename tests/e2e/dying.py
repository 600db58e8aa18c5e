"""Runs a node that kills itself at a named moment of a transaction over several shards:
`python -m tests.e2e.dying MOMENT TIMES COMMAND...`, where COMMAND is that of a node."""

from __future__ import annotations

import os
import runpy
import signal
import sys
from typing import Any

from ostraka_server.gateway.shard_client import ShardClient

MOMENTS = tuple(f"{when} {step}" for step in ("stage", "commit", "resolve", "forget") for when in ("before", "after"))
"""Of the node that coordinates it."""


def main() -> None:
    moment, times, (_, _, module, *arguments) = sys.argv[1], int(sys.argv[2]), sys.argv[3:]
    ask, met = ShardClient.request, 0

    def pass_by(now: str) -> None:
        nonlocal met
        met += now == moment
        if met == times:
            os.kill(os.getpid(), signal.SIGKILL)

    async def ask_mortally(self: ShardClient, command: Any, *about: Any, **options: Any) -> Any:
        kind = command.WhichOneof("request")
        pass_by(f"before {kind}")
        reply = await ask(self, command, *about, **options)
        pass_by(f"after {kind}")
        return reply

    ShardClient.request = ask_mortally  # type: ignore[method-assign]
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__")


if __name__ == "__main__":
    main()
