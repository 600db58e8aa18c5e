"""Plots each node's share of the reads while one of three nodes is first throttled and later killed.

Example: python -m bench.balance_plot docs/images/balancing.svg
"""

import argparse
import asyncio
import os
import signal
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from matplotlib.figure import Figure

from bench import clusters, machine
from bench.balance import BALANCERS, throttled
from ostraka._core.routing.policies import Name
from ostraka._util.clock import BootClock
from ostraka.aio import Client
from ostraka.errors import OstrakaError

SLOW_S = 5
RECOVERED_S = 17
KILLED_S = 30
RESTARTED_S = 40
END_S = 55
READS_PER_S = 150
STEP_S = 0.5
COLOURS = ("#4477aa", "#dd7733", "#228833")


async def shares(cluster: clusters.Cluster, balancer: Name) -> Mapping[str, list[float]]:
    """Return each node's share of the reads in each time step. The faulty node comes last."""
    _, follower = await asyncio.to_thread(cluster.leader_and_follower)
    slow = cluster.endpoints.split(",").index(follower)
    clock = BootClock()
    pid = cluster.pids[slow]
    supervisor = cluster.supervisor_pid
    found: dict[str, list[float]] = {}
    async with Client(cluster.endpoints, balancer=balancer) as client:
        reading = asyncio.create_task(_read(client))
        began = clock.now()
        seen = dict[str, int]()
        throttle = ExitStack()
        for step in range(1, int(END_S / STEP_S) + 1):
            now = step * STEP_S
            if now == SLOW_S:
                throttle.enter_context(throttled(pid))
            elif now == RECOVERED_S:
                throttle.close()
            elif now == KILLED_S:
                os.kill(supervisor, signal.SIGSTOP)  # Otherwise it would restart the node immediately.
                os.kill(pid, signal.SIGKILL)
            elif now == RESTARTED_S:
                os.kill(supervisor, signal.SIGCONT)
            await clock.sleep(began + step * STEP_S - clock.now())
            picks = {each.node: each.picks for each in client.balancer.snapshot() if each.node}
            new = {node: count - seen.get(node, 0) for node, count in picks.items()}
            seen = picks
            for node, count in new.items():
                found.setdefault(node, []).append(count / max(1, sum(new.values())))
        reading.cancel()
    names = sorted(found)
    return {name: found[name] for name in [*names[:slow], *names[slow + 1 :], names[slow]]}


async def _read(client: Client) -> None:
    clock = BootClock()
    reads = set[asyncio.Task[None]]()

    async def read() -> None:
        try:
            await client.get("key")
        except OstrakaError as error:
            print(f"a read failed: {error}")

    while True:
        reads = {each for each in reads if not each.done()} | {asyncio.create_task(read())}
        await clock.sleep(1 / READS_PER_S)


def draw(found: Mapping[Name, Mapping[str, list[float]]], path: Path) -> None:
    figure = Figure(figsize=(9, 6), layout="constrained")
    figure.suptitle(f"Share of reads per node at {READS_PER_S} reads/s\n{machine.describe()}", fontsize=9)
    panels = figure.subplots(len(found), 1, sharex=True, sharey=True)
    for axes, (balancer, nodes) in zip(panels, found.items(), strict=True):
        for (node, of_node), colour in zip(nodes.items(), COLOURS, strict=True):
            times = [STEP_S * (step + 0.5) for step in range(len(of_node))]
            axes.plot(times, of_node, color=colour, label=node)
        axes.axvspan(SLOW_S, RECOVERED_S, color="#dddddd", lw=0)
        axes.axvspan(KILLED_S, RESTARTED_S, color="#f3c6bf", lw=0)
        axes.set_ylabel(balancer)
        axes.set(ylim=(0, 0.75), xlim=(0, END_S))
        axes.yaxis.set_major_formatter(lambda share, _: f"{share:.0%}")
        axes.grid(alpha=0.3)
    panels[0].text((SLOW_S + RECOVERED_S) / 2, 0.66, "one node is throttled to 10%", ha="center", fontsize=8)
    panels[0].text((KILLED_S + RESTARTED_S) / 2, 0.66, "the node is down", ha="center", fontsize=8)
    panels[0].legend(loc="upper right", fontsize=8)
    panels[-1].set_xlabel("seconds")
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.balance_plot", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("path", type=Path, help="the image file to write: .svg or .png")
    path = parser.parse_args().path
    found = dict[Name, Mapping[str, list[float]]]()
    with asyncio.Runner() as runner, clusters.temporary() as cluster:
        for balancer in BALANCERS:
            print(f"{balancer}: {END_S} s", flush=True)
            found[balancer] = runner.run(shares(cluster, balancer))
    draw(found, path)


if __name__ == "__main__":
    main()
