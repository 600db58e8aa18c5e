"""Counts the bytecode instructions that a put and a get execute, in the SDK and in a node.

Unlike CPU time, the count does not depend on the machine or its load, so it shows a change of 1 % on the request path.
It ignores the work of C code. One caller calls a cluster of one node, so replication and batches are not covered.
Another checkout needs no .venv, but it must run with the packages of this one:

    git worktree add ../before COMMIT
    .venv/bin/python -m bench.bytecodes ../before
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import os
import runpy
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
from collections.abc import Awaitable, Callable, Iterator, MutableSequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, cast

import ostraka
import ostraka.aio

ROOT = Path(__file__).parent.parent
WARM_UP_CALLS = 30
TIMEOUT_S = 60
POLL_S = 0.1


class Meter:
    """Counts the instructions of one process. Another process that is given the meter can switch and read it."""

    def __init__(self) -> None:
        self._shared = multiprocessing.get_context("spawn").RawArray("q", 2)

    def install(self) -> None:
        """Trace the calling thread, and the threads that start later."""
        cells = cast("MutableSequence[int]", memoryview(self._shared).cast("B").cast("q"))

        def count(frame: FrameType, event: str, argument: object) -> Any:
            if event == "opcode":
                cells[1] += 1
            return count

        def enter(frame: FrameType, event: str, argument: object) -> Any:
            if not cells[0] or frame.f_globals is globals():
                return None
            frame.f_trace, frame.f_trace_lines, frame.f_trace_opcodes = count, False, True
            return count

        threading.settrace(enter)
        sys.settrace(enter)

    def start(self) -> None:
        """Count the instructions of the functions that are called or resumed from now on."""
        self._shared[0] = 1

    @property
    def total(self) -> int:
        """The number of instructions so far."""
        return int(self._shared[1])


def counts(calls: int) -> dict[str, int]:
    """Return the instructions per call for the Ostraka that this process imports. The process stays traced."""
    own, node = Meter(), Meter()
    with _running_node(node) as endpoint:
        own.install()
        return asyncio.run(_measure(endpoint, own, node, calls))


async def _measure(endpoint: str, own: Meter, node: Meter, calls: int) -> dict[str, int]:
    async def per_call(call: Callable[[], object], meter: Meter) -> int:
        """Return the count of an undisturbed call. Timers, background tasks and slow replies add to some calls.

        A node may finish a call during the next one, so its lowest count is too low.
        """
        samples = []
        for _ in range(WARM_UP_CALLS + calls):
            before = meter.total
            if isinstance(result := call(), Awaitable):
                await result
            samples.append(meter.total - before)
        del samples[:WARM_UP_CALLS]
        return min(samples) if meter is own else statistics.mode(samples)

    async def measure(name: str, client: ostraka.Client | ostraka.aio.Client, meter: Meter) -> None:
        found[f"{name} put"] = await per_call(partial(client.put, "key", "value"), meter)
        found[f"{name} get"] = await per_call(partial(client.get, "key"), meter)

    found: dict[str, int] = {}
    own.start()
    with ostraka.Client(endpoint, timeout=TIMEOUT_S) as blocking:
        await measure("blocking", blocking, own)
    async with ostraka.aio.Client(endpoint, timeout=TIMEOUT_S) as client:
        await measure("asyncio", client, own)
        node.start()
        await measure("node", client, node)
    return found


@contextmanager
def _running_node(meter: Meter) -> Iterator[str]:
    """Run a node whose instructions `meter` counts, and return its client address."""
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        client, replica = (f"127.0.0.1:{each.getsockname()[1]}" for each in (one, other))
    with tempfile.TemporaryDirectory() as directory:
        options = [
            *("--cluster=bytecodes", "--node=n1", f"--members=n1={replica}/{client}", f"--data-dir={directory}/n1"),
            *(f"--listen-client={client}", f"--listen-replica={replica}", "--listen-http=127.0.0.1:0"),
            "--logging-level=error",
        ]
        process = multiprocessing.get_context("spawn").Process(target=_serve, args=(meter, options))
        process.start()
        try:
            while not _is_listening(client):
                process.join(POLL_S)
                if not process.is_alive():
                    raise SystemExit("the node has failed to start")
            yield client
        finally:
            process.kill()
            process.join()


def _is_listening(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def _serve(meter: Meter, options: list[str]) -> None:
    sys.argv[1:] = "serve", *options
    meter.install()
    runpy.run_module("ostraka", run_name="__main__")


def counts_of(checkout: Path, calls: int) -> dict[str, int]:
    """Return `counts` for the SDK and the server of a checkout, measured in a new process."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(str(checkout / each) for each in ("client", "server"))}
    command = [sys.executable, "-m", "bench.bytecodes", "--json", f"--calls={calls}"]
    return dict(json.loads(subprocess.check_output(command, cwd=ROOT, env=environment)))


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m bench.bytecodes", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("other", nargs="?", type=Path, help="another checkout to compare with")
    choice.add_argument("--json", action="store_true", help="print the counts as a JSON object")
    parser.add_argument("--calls", type=int, default=100, help="the number of calls for each count (default: 100)")
    options = parser.parse_args()
    if options.other and not (options.other / "client" / "ostraka").is_dir():
        parser.error(f"{options.other} is not a checkout of Ostraka")
    if options.json:
        print(json.dumps(counts(options.calls)))
        return
    here = counts_of(ROOT, options.calls)
    there = counts_of(options.other.resolve(), options.calls) if options.other else {}
    print(f"{'':14}{'here':>8}" + (f"{'there':>8}{'ratio':>8}" if there else ""))
    for name, count in here.items():
        print(f"{name:14}{count:8}" + (f"{there[name]:8}{count / there[name]:8.3f}" if there else ""))


if __name__ == "__main__":
    main()
