"""The `balance` command, which shows how the client-side load balancer distributes reads."""

import asyncio
import contextlib
import itertools
import math
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import click
from click.core import ParameterSource

from ostraka._core.routing.endpoints import BALANCERS, balancing_from_env
from ostraka._protocol.key_ranges import SMALLEST_KEY
from ostraka._util.clock import BootClock
from ostraka.errors import OstrakaError
from ostraka_cli.common.output.printer import Table, write_report
from ostraka_cli.common.parameters import Seconds, as_usage_error
from ostraka_cli.common.session import Session, pass_session
lazy from ostraka.aio import Client
lazy from ostraka.balancing import EndpointState

COLUMNS = ("ENDPOINT", "NODE", "STATE", "READS/S", "SHARE", "LATENCY", "LOAD", "EJECTED", "WHY")
KEY = SMALLEST_KEY
"""The key that `ostraka balance` reads in the first shard. It does not need to exist."""
REFRESH_S = 1.0
SINGLE_REPORT_S = 3.0
"""The default duration if the table is printed only once."""


@click.command()
@click.option(
    "--balancer",
    type=click.Choice(BALANCERS),
    default="weighted",
    show_default=True,
    help="Load-balancing policy. [env: OSTRAKA_BALANCER]",
)
@click.option("--rate", type=click.IntRange(1, 10_000), default=50, show_default=True, help="Reads to send per second.")
@click.option(
    "--seconds",
    type=Seconds(min=0, min_open=True),
    metavar="SECONDS",
    help="Stop after this duration. [default: run until interrupted on a terminal; 3 seconds otherwise or with --json]",
)
@click.option(
    "--zone",
    default="",
    help="Zone of this client. Among otherwise equal nodes, those in this zone are preferred. [env: OSTRAKA_ZONE]",
)
@pass_session
def balance(session: Session, balancer: str, rate: int, seconds: float | None, zone: str) -> None:
    """Show how reads are balanced across the nodes.

    The command sends small reads to all shards, as an application with the chosen policy would, and shows which nodes
    served them. For each node it shows the latency, the load that the node reports (100 % is full capacity), and
    whether and why the balancer ejected it. On a terminal, the table is refreshed every second.

    \b
    Examples:
      ostraka balance
      ostraka balance --balancer round_robin --seconds 10
      ostraka balance --json
    """
    is_live = sys.stdout.isatty() and not session.json
    default_duration = math.inf if is_live else SINGLE_REPORT_S
    duration = default_duration if seconds is None else seconds

    # An environment variable overrides an option's default, but not a value on the command line.
    options: dict[str, Any] = {"balancer": balancer, "zone": zone}
    source_of = click.get_current_context().get_parameter_source
    given = {name: value for name, value in options.items() if source_of(name) is ParameterSource.COMMANDLINE}
    with as_usage_error():
        options |= balancing_from_env(given)
    session.run(lambda client: _measure(session, client, rate, duration, is_live=is_live), **options)


async def _measure(session: Session, client: Client, rate: int, duration: float, *, is_live: bool) -> None:
    """Send reads for `duration` seconds. Print the table at intervals if `is_live`, and otherwise once at the end."""
    await client.get(KEY)  # Fail early, with the cause, if the cluster is unreachable.
    keys = [shard.start or KEY for shard in (await client.shards()).shards]
    reading = asyncio.create_task(_send_reads(client, keys or [KEY], rate))

    clock = BootClock()
    began = clock.now()
    initial_picks = _picks(client)
    try:
        while (remaining := began + duration - clock.now()) > 0:
            before = _picks(client)
            since = clock.now()
            await clock.sleep(min(remaining, REFRESH_S) if is_live else remaining)
            if is_live:
                click.clear()
                write_report([_table(client.balancer.snapshot(), before, clock.now() - since)])
    finally:
        reading.cancel()

    if not is_live:
        endpoints = client.balancer.snapshot()
        table = _table(endpoints, initial_picks, clock.now() - began)
        session.print({"endpoints": [endpoint._asdict() for endpoint in endpoints]}, [table])


async def _send_reads(client: Client, keys: Sequence[bytes], rate: int) -> None:
    """Start `rate` reads of `keys` per second, regardless of whether earlier reads have finished or failed."""
    clock = BootClock()
    reads = set[asyncio.Task[None]]()
    in_turn = itertools.cycle(keys)

    async def read() -> None:
        with contextlib.suppress(OstrakaError):
            await client.get(next(in_turn))

    due = clock.now()
    while True:
        # The event loop keeps only weak references to its tasks.
        reads = {task for task in reads if not task.done()}
        reads.add(asyncio.create_task(read()))
        due += 1 / rate
        await clock.sleep(due - clock.now())


def _picks(client: Client) -> Mapping[str, int]:
    return {endpoint.address: endpoint.picks for endpoint in client.balancer.snapshot()}


def _table(endpoints: Sequence[EndpointState], before: Mapping[str, int], seconds: float) -> Table:
    """Return the table for the last `seconds`, at whose start each endpoint had the number of reads in `before`."""
    reads = {endpoint.address: endpoint.picks - before.get(endpoint.address, 0) for endpoint in endpoints}
    total = max(1, sum(reads.values()))
    rows = (
        _row(endpoint, reads[endpoint.address] / seconds, reads[endpoint.address] / total) for endpoint in endpoints
    )
    return Table(COLUMNS, rows, breakable=("WHY",))


def _row(endpoint: EndpointState, rate: float, share: float) -> tuple[object, ...]:
    return (
        endpoint.address,
        endpoint.node,
        endpoint.state,
        round(rate),
        f"{share:.0%}",
        "" if endpoint.latency is None else f"{1000 * endpoint.latency:.1f} ms",
        "" if endpoint.utilization is None else f"{endpoint.utilization:.0%}",
        endpoint.ejections,
        endpoint.why,
    )
