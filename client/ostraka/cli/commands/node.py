"""The `node` commands, which list, add, replace and remove the nodes of a running cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from ostraka.cli.node_changes import Change, run_change
from ostraka.cli.output.console import printable, write_json, write_table, write_text
from ostraka.cli.output.messages import hexadecimal
from ostraka.cli.output.nodes import admitted, move_lines, nodes_json, note_on, obstacles, state_of
from ostraka.cli.parameters import Seconds, stacked, valid_name
from ostraka.cli.session import Session, pass_session

if TYPE_CHECKING:
    from ostraka.v1.cluster_pb2 import Node, NodesResponse

COLUMNS = ("NODE", "ID", "STATE", "REACHABLE", "CLIENTS", "ZONE", "VOTES", "COPIES", "NOTE")


@click.group()
def node() -> None:
    """List, add, replace and remove nodes.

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
    """


change_options = stacked(
    click.option("--dry-run", is_flag=True, help="Check the change and show its plan, but change nothing."),
    click.option("--no-wait", is_flag=True, help="Exit as soon as the change is recorded."),
    click.option(
        "--wait-timeout",
        type=Seconds(min=0, min_open=True),
        metavar="SECONDS",
        help="Exit with 5 if the change is not complete after this duration, such as 90 or 10min. It still continues.",
    ),
)


def _run(session: Session, change: Change, *, dry_run: bool, no_wait: bool, wait_timeout: float | None) -> None:
    if no_wait and wait_timeout is not None:
        raise click.UsageError("specify either --no-wait or --wait-timeout, not both")
    run_change(session, change, dry_run=dry_run, wait=not no_wait, wait_timeout=wait_timeout)


@node.command("list")
@pass_session
def list_(session: Session) -> None:
    """List the nodes with their states, and any change in progress.

    A node is pending until it is admitted, then active, leaving while it is replaced or removed, and finally removed.
    Each shard is a replication group, and so is the system group. VOTES counts the groups in which the node votes, and
    COPIES those of which it has a current copy. A node without votes is a learner.

    \b
    Examples:
      ostraka node list
      ostraka node list --json
    """
    report = session.run(lambda client: client.nodes())
    if session.json:
        write_json({"asked": report.header.node, **nodes_json(report)})
        return
    write_table(COLUMNS, [_row(each, report) for each in report.nodes], breakable=())
    if report.moves:
        lines = (f"  {printable(line.encode())}\n" for line in (*move_lines(report.moves), *obstacles(report.moves)))
        write_text(f"\nVoters that have yet to move:\n{''.join(lines)}")
    if not report.version:
        click.echo("Nodes can be changed once the cluster has feature level 10; see `ostraka upgrade`.", err=True)


def _row(entry: Node, report: NodesResponse) -> tuple[str, ...]:
    is_admitted = entry in admitted(report)
    state = state_of(entry)
    cells = (
        entry.node,
        hexadecimal(entry.id),
        state,
        "" if state == "removed" else "yes" if entry.reachable else "no",
        entry.client_address,
        entry.zone,
        f"{entry.votes}/{report.groups}" if is_admitted else "",
        f"{entry.copies}/{report.groups}" if is_admitted and entry.reachable else "",
        note_on(entry, report),
    )
    return tuple(printable(cell.encode()) for cell in cells)


@node.command()
@click.argument("name", type=valid_name)
@change_options
@pass_session
def add(session: Session, name: str, **options: Any) -> None:
    """Admit the pending node NAME, and wait until it has the data.

    A cluster of one node keeps a single voter until it has three nodes. Nodes beyond the replication factor are
    learners: they have a copy of the data and accept requests, but do not vote.

    \b
    Examples:
      ostraka serve --cluster shop --node n4 --data-dir ./n4 --join db1:7501
      ostraka node add n4
    """
    _run(session, Change.adding(name), **options)


@node.command()
@click.argument("old", type=valid_name)
@click.argument("new", type=valid_name, required=False)
@change_options
@pass_session
def replace(session: Session, old: str, new: str | None, **options: Any) -> None:
    """Replace node OLD with the pending node NEW.

    NEW copies the data and takes over the votes of OLD, which is then removed. OLD may be running or permanently down.
    Omit NEW if the node was restarted under its old name with an empty data directory.

    \b
    Examples:
      ostraka node replace n2 n4
      ostraka node replace n2
    """
    _run(session, Change.replacing(old, new), **options)


@node.command()
@click.argument("names", metavar="NAME...", type=valid_name, nargs=-1, required=True)
@click.option("--cancel", is_flag=True, help="Keep nodes that are still leaving. Votes that have moved stay moved.")
@change_options
@pass_session
def remove(session: Session, names: tuple[str, ...], cancel: bool, **options: Any) -> None:
    """Remove nodes, after moving their votes to the other nodes.

    A removed node stops. Its data directory cannot be used again, and can be deleted. The command is rejected
    if fewer nodes than the replication factor would remain; use `ostraka node replace` in that case.

    \b
    Examples:
      ostraka node remove n4 n5
      ostraka node remove n4 --cancel
    """
    _run(session, Change.removing(names, cancel=cancel), **options)
