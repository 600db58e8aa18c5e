"""The `upgrade` command, which shows the progress of a rolling upgrade and finishes it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from ostraka.cli.commands.cluster import Answer, ask_all
from ostraka.cli.output.console import write, write_json, write_table
from ostraka.cli.session import Session, global_options
from ostraka.errors import OstrakaError

if TYPE_CHECKING:
    from ostraka.v1.cluster_pb2 import StatusResponse

FIRST_LEVEL = 4
"""The feature level assumed for nodes and groups that do not report one."""


@click.command()
@click.option(
    "--finish",
    is_flag=True,
    help="Enable the features of the new release. This is irreversible: nodes can no longer be downgraded.",
)
@global_options
@click.pass_obj
def upgrade(session: Session, finish: bool) -> None:
    """Show the progress of an upgrade, or finish it.

    Each release supports features up to a certain feature level. A replication group keeps its old level until all
    nodes support the new level and you run `ostraka upgrade --finish`. Until then, nodes can be downgraded to the old
    release. See docs/upgrading.md for the procedure.

    \b
    Examples:
      ostraka upgrade
      ostraka upgrade --finish
    """
    if finish:
        level = session.run(lambda client: client.finish_upgrade())
        if session.json:
            write_json({"feature_level": level})
        else:
            write(b"all groups have feature level %d\n" % level)
        return
    answers = session.run(ask_all)
    nodes, groups = [_node(*answer) for answer in answers], _groups(answers)
    if session.json:
        write_json({"nodes": nodes, "groups": groups})
        return
    write_table(
        ("NODE", "ADDRESS", "STATE", "RELEASE", "KNOWS LEVEL"),
        [["" if cell is None else cell for cell in node.values()] for node in nodes],
    )
    write(b"\n")
    write_table(
        ("GROUP", "LEVEL", "WAITS FOR"),
        [(group["group"], group["feature_level"], "; ".join(group["waits_for"])) for group in groups],
    )


def _node(node: str, address: str, said: StatusResponse | OstrakaError) -> dict[str, object]:
    about: dict[str, object] = {"node": node, "client_address": address}
    if isinstance(said, OstrakaError):
        return about | {"state": "down", "version": None, "feature_level": None}
    return about | {"state": "up", "version": said.version, "feature_level": said.feature_level or FIRST_LEVEL}


def _groups(answers: Sequence[Answer]) -> list[dict[str, Any]]:
    """Describe each group as its leader reports it, unless another replica supports a higher feature level."""
    statuses = [said for _, _, said in answers if not isinstance(said, OstrakaError)]
    replicas = [
        (said.feature_level, replica.role == "leader", replica) for said in statuses for replica in said.replicas
    ]
    seen = {replica.group: replica for _, _, replica in sorted(replicas, key=lambda each: each[:2])}
    return [
        {
            "group": number,
            "feature_level": replica.feature_level or FIRST_LEVEL,
            "waits_for": [*replica.upgrade_waits_for],
        }
        for number, replica in sorted(seen.items())
    ]
