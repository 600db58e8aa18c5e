"""The commands for past versions of keys: `position` names a point in time, and `compact` discards old versions."""

from datetime import datetime

import click

from ostraka_cli.common.parameters import REVISION, at_option
from ostraka_cli.common.session import Session, pass_session
lazy from ostraka._aio.methods.admin import compact_all
lazy from ostraka._protocol.position import Position
lazy from ostraka.aio import Client


@click.command()
@at_option
@pass_session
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
    session.print({"position": str(found), "revisions": list(found.revisions)}, str(found))


@click.command()
@click.argument("revision", type=REVISION, required=False)
@click.option("--all", "is_all", is_flag=True, help="Discard the whole history of every shard.")
@pass_session
def compact(session: Session, revision: int | Position | None, is_all: bool) -> None:
    """Discard the history before REVISION.

    REVISION and later revisions remain readable with --revision. Current values are never affected. The values that
    REVISION itself replaced or deleted are kept for watches until the next compaction. Nodes automatically compact
    history that is older than their retention setting; run this command to free space sooner.

    The command fails with exit code 4 if REVISION has already been compacted or does not exist yet. In a cluster with
    several shards, pass a position from `ostraka position` as REVISION.

    To free the space of keys that you have just deleted, pass --all instead of REVISION. It keeps only the current
    values, so a watch that has not yet received the last change fails, and a running backup can fail too.

    \b
    Examples:
      ostraka compact --all
      ostraka compact 1000
      ostraka get greeting --json | jq .mod_revision | xargs ostraka compact
      ostraka compact "$(ostraka position --at 30m)"
    """
    has_revision = revision is not None
    if has_revision == is_all:
        raise click.UsageError("specify either REVISION, the oldest revision to keep, or --all")

    if revision is None:
        session.run(_compact_all)
        session.print({"compact_all": True}, "compacted: the whole history was discarded")
        return

    session.run(lambda client: client.compact(revision))
    if isinstance(revision, int):
        session.print({"compact_revision": revision}, f"compacted: the oldest revision that can be read is {revision}")
    else:
        session.print({"compact_position": str(revision)}, "compacted: the history before this position was discarded")


async def _compact_all(client: Client) -> None:
    await compact_all(client, await client.position())
