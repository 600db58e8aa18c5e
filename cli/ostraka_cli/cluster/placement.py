"""The `placement` and `move` commands, which show and change the nodes that store each shard."""

import shutil
import sys
from typing import Any

import click

from ostraka._protocol.health.reports import admitted
from ostraka_cli.cluster.node_changes import Change, change_options, run_change
from ostraka_cli.common.output.console import printable
from ostraka_cli.common.output.nodes import nodes_json
from ostraka_cli.common.output.phrases import size
from ostraka_cli.common.output.placement import (
    SYSTEM_LABEL,
    condition_of,
    headline,
    leader_share,
    map_lines,
    preference,
    sections,
)
from ostraka_cli.common.output.printer import Report, Table
from ostraka_cli.common.parameters import valid_name
from ostraka_cli.common.session import Session, pass_session
lazy from ostraka.v1.cluster_pb2 import Node, NodesResponse

COLUMNS = ("NODE", "ZONE", "STATE", "REPLICAS", "LEADERS", "STORED", "FREE")
PIPE_WIDTH = 120
"""The width of the map if the output is not a terminal."""


def _zones(text: str) -> tuple[str, ...]:
    """Parse a list of zones. An empty one is an error, because it may come from a shell variable that is not set."""
    zones = tuple(zone.strip() for zone in text.split(","))
    if not all(zones):
        raise click.BadParameter("separate zones with commas, or use --no-prefer-leaders to clear the preference")
    return tuple(map(valid_name, zones))


@click.command()
@click.option("--replicas", type=click.Choice((1, 3, 5, 7)), help="Set the number of nodes that store each shard.")
@click.option("--yes", is_flag=True, help="Confirm a lower replication factor, which tolerates fewer failures.")
@click.option("--pause", is_flag=True, help="Stop automatic repair and balancing.")
@click.option("--resume", is_flag=True, help="Start automatic repair and balancing again.")
@click.option(
    "--prefer-leaders",
    type=_zones,
    metavar="ZONE[,ZONE]",
    help="Keep the leader of each shard in the first of these zones that can lead it.",
)
@click.option("--no-prefer-leaders", is_flag=True, help="Balance the leaders over all zones again.")
@change_options
@pass_session
def placement(
    session: Session,
    replicas: int | None,
    yes: bool,
    pause: bool,
    resume: bool,
    prefer_leaders: tuple[str, ...] | None,
    no_prefer_leaders: bool,
    **options: Any,
) -> None:
    """Show or configure the placement of shards on nodes.

    Without options, the command lists the nodes, draws a map of their replicas, and shows the moves that are running or
    planned, why a shard is blocked, why a node stores no data, and why a leader is outside the preferred zone. FREE is
    the disk space beyond the node's reserve.

    The cluster moves replicas automatically to repair shards, to use more zones, to free disk space and to balance the
    nodes. During a pause, only the moves that commands request take place. A change is displayed until its moves are
    complete. Ctrl-C stops only the display, and repeating the command resumes it.

    \b
    Examples:
      ostraka placement
      ostraka placement --replicas 5 --dry-run
      ostraka placement --prefer-leaders east,west
      ostraka placement --pause
    """
    if pause and resume:
        raise click.UsageError("specify either --pause or --resume, not both")
    if yes and replicas is None:
        raise click.UsageError("--yes requires --replicas")
    if prefer_leaders and no_prefer_leaders:
        raise click.UsageError("specify either --prefer-leaders or --no-prefer-leaders, not both")

    configures = replicas is not None or pause or resume
    if prefer_leaders or no_prefer_leaders:
        if configures:
            raise click.UsageError("change the preferred zones separately from --replicas, --pause and --resume")
        run_change(session, Change.preferring(prefer_leaders or ()), **options)
        return
    if configures:
        paused = pause if pause or resume else None  # None leaves the setting as it is.
        run_change(session, Change.configuring(replicas, allow_lower=yes, paused=paused), **options)
        return

    given = [name for name, value in options.items() if value]
    if given:
        option = given[0].replace("_", "-")
        raise click.UsageError(f"--{option} requires --replicas, --prefer-leaders, --pause or --resume")

    report = session.run(lambda client: client.nodes())
    session.print({"asked": report.header.node, **nodes_json(report)}, _text(report))


def _text(report: NodesResponse) -> Report:
    nodes = admitted(report)
    yield headline(report)
    if report.leader_zones:
        yield printable(f"{preference(report.leader_zones)}; {leader_share(report)}")
    yield ""

    has_zones = any(node.zone for node in nodes)
    yield Table(COLUMNS, map(_row, nodes), breakable=(), hidden=() if has_zones else ("ZONE",))

    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else PIPE_WIDTH
    lines = ["", *map_lines(report, width)]
    for heading, items in sections(report):
        lines += ["", f"{heading}:", *(f"  {item}" for item in items)]
    yield from map(printable, lines)


def _row(node: Node) -> tuple[object, ...]:
    space = (size(node.copied_bytes), size(node.free_bytes)) if node.reachable else ("", "")
    return (printable(node.node), printable(node.zone), condition_of(node), node.replicas, node.leaders, *space)


def _shard_number(text: str) -> int:
    """Parse a shard's number, or the label of the system group in the map."""
    if text.upper() == SYSTEM_LABEL:
        return 0
    if not text.isdecimal() or len(text) > 9:  # A longer number may not fit the 32 bits of the request.
        raise click.BadParameter(f"use a shard's number from `ostraka shards`, or {SYSTEM_LABEL} for the system group")
    return int(text)


@click.command()
@click.argument("shard", type=_shard_number)
@click.argument("from_node", metavar="FROM", type=valid_name)
@click.argument("to_node", metavar="TO", type=valid_name)
@change_options
@pass_session
def move(session: Session, shard: int, from_node: str, to_node: str, **options: Any) -> None:
    """Move the replica of SHARD from node FROM to node TO.

    TO copies the shard and then takes the place of FROM, which deletes its copy. The shard keeps serving requests.
    Automatic balancing leaves this shard alone for an hour, but may move other shards instead. Ctrl-C stops only the
    display, and repeating the command resumes it.

    \b
    Examples:
      ostraka move 7 n3 n4
      ostraka move 7 n3 n4 --dry-run
    """
    run_change(session, Change.moving(shard, from_node, to_node), **options)
