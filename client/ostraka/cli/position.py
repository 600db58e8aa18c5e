"""`position`: where all shards are."""

from __future__ import annotations

from datetime import datetime

import click

from ostraka.cli.output import write, write_json
from ostraka.cli.reading import at_option
from ostraka.cli.session import Session, global_options


@click.command()
@at_option
@global_options
@click.pass_obj
def position(session: Session, at: datetime | None) -> None:
    """Print a revision that holds for all shards.

    It stands for the present moment, or for one before. Revisions are each shard's own: where there are several, name
    this text instead, which begins with @.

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
