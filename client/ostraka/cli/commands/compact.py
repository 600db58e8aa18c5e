"""The `compact` command, which discards old revisions."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from ostraka.cli.output.console import write, write_json
from ostraka.cli.parameters import REVISION
from ostraka.cli.session import Session, global_options

if TYPE_CHECKING:
    from ostraka.position import Position


@click.command()
@click.argument("revision", type=REVISION)
@global_options
@click.pass_obj
def compact(session: Session, revision: int | Position) -> None:
    """Discard the history before REVISION.

    REVISION and later revisions remain readable with --revision. Current values are never affected. Nodes automatically
    compact history that is older than their retention setting; run this command to free space sooner.

    The command fails with exit code 4 if REVISION has already been compacted or does not exist yet. In a cluster with
    several shards, pass a position from `ostraka position` as REVISION.

    \b
    Examples:
      ostraka compact 1000
      ostraka get greeting --json | jq .mod_revision | xargs ostraka compact
      ostraka compact "$(ostraka position --at 30m)"
    """
    session.run(lambda client: client.compact(revision))
    if not isinstance(revision, int):
        if session.json:
            write_json({"compact_position": str(revision)})
        else:
            write(b"compacted: the history before this position was discarded\n")
    elif session.json:
        write_json({"compact_revision": revision})
    else:
        write(b"compacted: the oldest revision that can be read is %d\n" % revision)
