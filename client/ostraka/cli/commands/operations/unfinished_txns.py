"""The `txns` and `txn-status` commands, which inspect unfinished cross-shard transactions."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from ostraka.cli.exits import Exit
from ostraka.cli.node_status import request_with_shards
from ostraka.cli.output.console import printable
from ostraka.cli.output.messages import as_json
from ostraka.cli.output.phrases import seconds
from ostraka.cli.output.printer import Table
from ostraka.cli.session import Failure, Session, pass_session

if TYPE_CHECKING:
    from ostraka.v1.cluster_pb2 import UnfinishedTransaction


SHOWN_BYTES = 60
"""The length in bytes at which keys are truncated in the output of `ostraka txns`."""


@click.command()
@pass_session
def txns(session: Session) -> None:
    """List unfinished cross-shard transactions.

    The oldest transaction is listed first. The list is usually empty, because a transaction finishes within
    milliseconds, or within seconds after a node fails. A transaction that stays in the list is waiting for a shard that
    has no leader; check `ostraka shards`.

    A "staged" transaction is prepared and is waiting for the commit decision. The shard that contains its lowest key,
    called its anchor, makes that decision. A "committed" transaction has been decided and is waiting for the other
    shards to apply it.

    \b
    Examples:
      ostraka txns
      ostraka txns --json
    """
    found, leaderless = _list_unfinished(session)
    if leaderless:
        click.echo(f"the list of transactions may be incomplete: {_no_leader(leaderless)}", err=True)
    table = Table(("ID", "STATE", "AGE", "SHARD", "ANCHOR", "WAITS FOR"), map(_row, found), breakable=("ANCHOR",))
    session.print({"transactions": [as_json(each) for each in found]}, [table])


@click.command("txn-status")
@click.argument("id", metavar="ID")
@pass_session
def txn_status(session: Session, id: str) -> Exit:
    """Show the state of a cross-shard transaction.

    ID is a transaction ID from `ostraka txns`.

    The command exits with code 1 if the transaction has finished and no shard has a record of it. It exits with code 3
    if the state is unknown because a shard has no leader.

    \b
    Examples:
      ostraka txn-status 1-4-64e646575352-33
    """
    id = id.strip().lower()
    if not re.fullmatch(r"\d+-\d+-[\da-f]+-\d+", id):
        raise click.UsageError(f"{id!r} is not a valid transaction ID: use one listed by `ostraka txns`")
    listed, leaderless = _list_unfinished(session)
    found = [each for each in listed if each.id == id]
    if leaderless and not found:
        raise Failure(
            f"cannot determine whether the transaction has finished: {_no_leader(leaderless)}", Exit.UNAVAILABLE
        )
    lines = [
        f"{_state(each)} in shard {each.shard} for {seconds(each.age_ms)}, waits for {_waits_for(each)}"
        for each in found
    ]
    finished = "the transaction has finished: no shard has a record of it"
    session.print({"id": id, "transactions": [as_json(each) for each in found]}, lines or finished)
    return Exit.OK if found else Exit.ABSENT


def _list_unfinished(session: Session) -> tuple[list[UnfinishedTransaction], list[int]]:
    """Return the unfinished transactions, oldest first, and the shards for which no leader responded."""
    layout, statuses = session.run(request_with_shards)
    led = {each.shard for status in statuses for each in status.replicas if each.role == "leader"}
    unfinished = (each for status in statuses for each in status.transactions)
    return sorted(unfinished, key=lambda each: -each.age_ms), sorted({each.shard for each in layout.shards} - led)


def _no_leader(shards: Sequence[int]) -> str:
    return f"no leader responded for {_shard_list(shards)}; see `ostraka status`"


def _shard_list(shards: Sequence[int]) -> str:
    return f"shard{'s' * (len(shards) > 1)} {', '.join(map(str, shards))}"


def _state(each: UnfinishedTransaction) -> str:
    return "committed" if each.committed else "staged"


def _waits_for(each: UnfinishedTransaction) -> str:
    return _shard_list(each.shards) if each.committed else "its anchor"


def _row(each: UnfinishedTransaction) -> tuple[object, ...]:
    anchor = printable(each.anchor[:SHOWN_BYTES]) + "..." * (len(each.anchor) > SHOWN_BYTES)
    return each.id, _state(each), seconds(each.age_ms), each.shard, anchor, _waits_for(each)
