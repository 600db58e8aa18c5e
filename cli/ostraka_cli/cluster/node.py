"""The `node` commands, which list, add, replace, remove and drain the nodes of a running cluster."""

from typing import Any

import click

from ostraka._protocol.health.reports import admitted
from ostraka_cli.cluster.node_changes import Change, change_options, run_change
from ostraka_cli.common.output.console import printable
from ostraka_cli.common.output.messages import hexadecimal
from ostraka_cli.common.output.nodes import move_notes, nodes_json, note_on, state_of
from ostraka_cli.common.output.printer import Note, Table
from ostraka_cli.common.parameters import Seconds, valid_name
from ostraka_cli.common.session import Session, pass_session
lazy from ostraka.v1.cluster_pb2 import Node, NodesResponse

COLUMNS = ("NODE", "ID", "STATE", "REACHABLE", "CLIENTS", "ZONE", "REPLICAS", "LEADERS", "NOTE")


@click.group()
def node() -> None:
    """List, add, replace, remove and drain nodes.

    First start the new node with an empty data directory and `ostraka serve --join ADDRESS`, where ADDRESS is the
    replica address of any existing node. The new node is pending until you admit it with `add` or `replace`.

    The cluster keeps serving requests during a change, and completes it even if the command ends. Ctrl-C stops only the
    display, and repeating the command resumes it.

    \b
    Examples:
      ostraka node list
      ostraka node add n4
      ostraka node replace n2 n4
      ostraka node remove n4 --dry-run
      ostraka node drain n2
    """


@node.command("list")
@pass_session
def list_(session: Session) -> None:
    """List the nodes with their states, and any change in progress.

    A node is pending until it is admitted, then active, leaving while it is replaced or removed, and finally removed.
    REPLICAS counts the shards that the node stores, and LEADERS those that it leads. `ostraka placement` shows which.

    \b
    Examples:
      ostraka node list
      ostraka node list --json
    """
    report = session.run(lambda client: client.nodes())
    table = Table(COLUMNS, (_row(entry, report) for entry in report.nodes), breakable=())
    session.print({"asked": report.header.node, **nodes_json(report)}, [table, *map(Note, move_notes(report))])


def _row(entry: Node, report: NodesResponse) -> tuple[object, ...]:
    is_admitted = entry in admitted(report)
    state = state_of(entry)
    reachable = "yes" if entry.reachable else "no"
    cells = (
        entry.node,
        hexadecimal(entry.id),
        state,
        "" if state == "removed" else reachable,
        entry.client_address,
        entry.zone,
        entry.replicas if is_admitted else "",
        entry.leaders if is_admitted else "",
        note_on(entry, report),
    )
    return tuple(printable(cell) if isinstance(cell, str) else cell for cell in cells)


@node.command()
@click.argument("name", type=valid_name)
@click.argument("others", metavar="[NAME]...", type=valid_name, nargs=-1)
@change_options
@pass_session
def add(session: Session, name: str, others: tuple[str, ...], **options: Any) -> None:
    """Admit pending nodes, and wait until they have their share of the replicas.

    A new node accepts requests for all keys immediately. A cluster of one node keeps a single replica of each shard
    until it has three nodes. Beyond the replication factor, a new node gets replicas only if there are enough shards.

    \b
    Examples:
      ostraka serve --cluster shop --node n4 --data-dir ./n4 --join db1:7501
      ostraka node add n4
      ostraka node add n5 n6
    """
    run_change(session, Change.adding(*dict.fromkeys((name, *others))), **options)


@node.command()
@click.argument("old", type=valid_name)
@click.argument("new", type=valid_name, required=False)
@change_options
@pass_session
def replace(session: Session, old: str, new: str | None, **options: Any) -> None:
    """Replace node OLD with the pending node NEW.

    NEW takes over the replicas of OLD, which is then removed. OLD may be running or permanently down.
    Omit NEW if the node was restarted under its old name with an empty data directory.

    \b
    Examples:
      ostraka node replace n2 n4
      ostraka node replace n2
    """
    run_change(session, Change.replacing(old, new), **options)


@node.command()
@click.argument("names", metavar="NAME...", type=valid_name, nargs=-1, required=True)
@click.option("--cancel", is_flag=True, help="Keep nodes that are still leaving. They get replicas again.")
@change_options
@pass_session
def remove(session: Session, names: tuple[str, ...], cancel: bool, **options: Any) -> None:
    """Remove nodes, after moving their replicas to the other nodes.

    A removed node stops. Its data directory cannot be used again, and can be deleted. The command is rejected
    if fewer nodes than the replication factor would remain; use `ostraka node replace` in that case.

    \b
    Examples:
      ostraka node remove n4 n5
      ostraka node remove n4 --cancel
    """
    run_change(session, Change.removing(names, cancel=cancel), **options)


@node.command()
@click.argument("name", type=valid_name)
@click.option(
    "--for",
    "seconds",
    type=Seconds(min=0, min_open=True, max=366 * 86_400),
    metavar="SECONDS",
    help="End the drain automatically after this duration, such as 20min or 4h. [default: 1h]",
)
@change_options
@pass_session
def drain(session: Session, name: str, seconds: float | None, **options: Any) -> None:
    """Move all leaders away from node NAME for maintenance.

    The node keeps its replicas. During the drain, they are not rebuilt on other nodes, however long the node is down.
    The command is rejected if stopping the node would cost a shard its quorum. Repeating it restarts the duration.

    \b
    Examples:
      ostraka node drain n2 && ssh db2 reboot
      ostraka node drain n2 --for 4h
    """
    run_change(session, Change.draining(name, seconds), **options)


@node.command()
@click.argument("name", type=valid_name)
@change_options
@pass_session
def undrain(session: Session, name: str, **options: Any) -> None:
    """End the drain of node NAME.

    The cluster then gives the node its share of the leaders again.

    \b
    Example:
      ostraka node undrain n2
    """
    run_change(session, Change.undraining(name), **options)
