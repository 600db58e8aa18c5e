"""`compact`: gives up old history."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from ostraka.cli.output import write, write_json
from ostraka.cli.reading import REVISION
from ostraka.cli.session import Session, global_options

if TYPE_CHECKING:
    from ostraka.position import Position


@click.command()
@click.argument("revision", type=REVISION)
@global_options
@click.pass_obj
def compact(session: Session, revision: int | Position) -> None:
    """Give up the history before REVISION.

    REVISION itself and what came later can still be read with --revision; keys as they are now are never touched.
    Servers do this by themselves, for what is older than they are told to keep: by hand it frees space sooner. It is
    refused (exit code 4) for a revision that was given up already or was not made yet. Where there are several shards,
    REVISION is a position, which `ostraka position` prints.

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
            write(b"compacted: what was before this position is given up\n")
    elif session.json:
        write_json({"compact_revision": revision})
    else:
        write(b"compacted: the oldest revision that can be read is %d\n" % revision)
