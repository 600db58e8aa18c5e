"""Runs rows on one cluster, in the Python environment of that cluster's version.

    python -m bench.survey.worker SETTING DATA_DIRECTORY ENDPOINTS [--trial]

Each line of input has a row's name, its size and whether to run its baseline, as JSON. Each line of output has the
figures of that run, or null if it has failed. The first one, null, reports that the cluster is ready.

Because another version may run them, this module and the rows use only the public interfaces of the SDK.
"""

import asyncio
import inspect
import json
import logging
import sys
import traceback
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

from bench.survey.catalog import Row, Setting, rows
from bench.survey.side import Nodes, Side


async def _run_async(row: Row, side: Side, size: int) -> None:
    async with AsyncExitStack() as stack:
        if not side.is_etcd:
            await stack.enter_async_context(side.aio)
            await side.aio.put(side.name, b"")  # The timed part must not include connecting.
        running = row.function(side, size)
        assert inspect.isawaitable(running)
        await running


def main() -> None:
    setting, data, endpoints, *flags = sys.argv[1:]
    logging.getLogger("ostraka").setLevel(logging.CRITICAL)  # Some rows let jobs fail.
    catalog = rows()
    nodes = Nodes(Setting(setting), Path(data), endpoints.split(","), is_trial="--trial" in flags)
    nodes.prepare()
    print("null", flush=True)

    for number, line in enumerate(sys.stdin):
        name, size, is_baseline = json.loads(line)
        row = catalog[name]
        try:
            with ExitStack() as cleanup:
                side = Side(nodes, number, cleanup, is_baseline=is_baseline)
                if inspect.iscoroutinefunction(row.function):
                    asyncio.run(_run_async(row, side, size))
                else:
                    row.function(side, size)
        except Exception:
            traceback.print_exc()
            print("null", flush=True)
        else:
            print(json.dumps(nodes.stopwatch.figures), flush=True)


if __name__ == "__main__":
    main()
