"""The `position` command, which identifies one point in time across all shards."""

from __future__ import annotations

from datetime import datetime

import click

from ostraka.cli.output.console import write, write_json
from ostraka.cli.parameters import at_option
from ostraka.cli.session import Session, global_options


@click.command()
@at_option
@global_options
@click.pass_obj
def position(session: Session, at: datetime | None) -> None:
    """Print a position: a snapshot across all shards.

    A position identifies the current state of the cluster or, with --at, an earlier state. It is a string that starts
    with @. Each shard has its own revision numbers, so in a cluster with several shards, pass a position wherever a
    command expects a revision.

    \b
    Examples:
      now=$(ostraka position)
      ostraka range --prefix user/ --revision "$now"
      ostraka compact "$(ostraka position --at 30m)"
    """
    found = session.run(lambda client: client.position(at=at))
    if session.json:
        write_json({"position": str(found), "revisions": list(found.revisions)})
    else:
        write(b"%b\n" % str(found).encode())
