"""The `txns` and `txn-status` commands, which inspect unfinished cross-shard transactions."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from ostraka.cli.commands.cluster import as_json, ask_all
from ostraka.cli.exits import Exit
from ostraka.cli.output.console import printable, write, write_json, write_table
from ostraka.cli.session import Failure, Session, global_options
from ostraka.errors import OstrakaError

if TYPE_CHECKING:
    from ostraka.v1.cluster_pb2 import UnfinishedTransaction


SHOWN_BYTES = 60
"""The number of bytes of a key that the table shows."""


@click.command()
@global_options
@click.pass_obj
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
    found, silent = _all(session)
    if silent:
        click.echo(f"the list may be incomplete: {_no_leader(silent)}", err=True)
    if session.json:
        write_json({"transactions": [as_json(each) for each in found]})
        return
    write_table(("ID", "STATE", "AGE", "SHARD", "ANCHOR", "WAITS FOR"), map(_row, found), breakable=("ANCHOR",))


@click.command("txn-status")
@click.argument("id", metavar="ID")
@global_options
@click.pass_obj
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
    listed, silent = _all(session)
    found = [each for each in listed if each.id == id]
    if silent and not found:
        raise Failure(f"cannot tell whether the transaction has finished: {_no_leader(silent)}", Exit.UNAVAILABLE)
    if session.json:
        write_json({"id": id, "transactions": [as_json(each) for each in found]})
    elif not found:
        write(b"the transaction has finished: no shard has a record of it\n")
    for each in () if session.json else found:
        state, age = _state(each), each.age_ms / 1000
        write(f"{state} in shard {each.shard} for {age:.1f} s, waits for {_waits_for(each)}\n".encode())
    return Exit.OK if found else Exit.ABSENT


def _all(session: Session) -> tuple[list[UnfinishedTransaction], list[int]]:
    """Return the unfinished transactions, oldest first, and the shards for which no leader responded."""
    shards = session.run(lambda client: client.shards()).shards
    statuses = [status for *_, status in session.run(ask_all) if not isinstance(status, OstrakaError)]
    led = {each.shard for status in statuses for each in status.replicas if each.role == "leader"}
    said = (each for status in statuses for each in status.transactions)
    return sorted(said, key=lambda each: -each.age_ms), sorted({each.shard for each in shards} - led)


def _no_leader(shards: Sequence[int]) -> str:
    return f"no leader responded for {_named(shards)}; see `ostraka status`"


def _named(shards: Sequence[int]) -> str:
    return f"shard{'s' * (len(shards) > 1)} {', '.join(map(str, shards))}"


def _state(each: UnfinishedTransaction) -> str:
    return "committed" if each.committed else "staged"


def _waits_for(each: UnfinishedTransaction) -> str:
    return _named(each.shards) if each.committed else "its anchor"


def _row(each: UnfinishedTransaction) -> tuple[object, ...]:
    age = f"{each.age_ms / 1000:.1f} s"
    anchor = printable(each.anchor[:SHOWN_BYTES]) + "..." * (len(each.anchor) > SHOWN_BYTES)
    return each.id, _state(each), age, each.shard, anchor, _waits_for(each)
