"""The `txns` and `txn-status` commands, which show unfinished cross-shard transactions and contended keys."""

import codecs
import re
from collections.abc import Sequence
from typing import NamedTuple

import click

from ostraka_cli.common.exits import Exit
from ostraka_cli.common.node_status import request_with_shards
from ostraka_cli.common.output.console import note, printable
from ostraka_cli.common.output.messages import as_json
from ostraka_cli.common.output.phrases import seconds
from ostraka_cli.common.output.printer import Table
from ostraka_cli.common.session import Failure, Session, pass_session
lazy from ostraka.v1.cluster_pb2 import ContendedKey, UnfinishedTransaction

TXN_COLUMNS = ("ID", "STATE", "AGE", "SHARD", "ANCHOR", "WAITS FOR")
KEY_COLUMNS = ("CONTENDED KEY", "SHARD", "CONFLICTS", "WAITING")

SHOWN_BYTES = 60
"""The length in bytes at which keys are truncated in the output of `ostraka txns`."""

SHOWN_KEYS = 20
"""The number of contended keys that `ostraka txns` lists."""


@click.command()
@pass_session
def txns(session: Session) -> None:
    """List unfinished transactions and contended keys.

    The first table has the unfinished cross-shard transactions, oldest first. It is usually empty, because a
    transaction finishes within milliseconds, or within seconds after a node fails. A transaction that stays in the list
    is waiting for a shard that has no leader; check `ostraka shards`.

    A "staged" transaction is prepared and is waiting for the commit decision. The shard that contains its lowest key,
    called its anchor, makes that decision. A "committed" transaction has been decided and is waiting for the other
    shards to apply it.

    If transaction functions compete for keys, a second table lists the 20 most contended ones. CONFLICTS counts the
    conflicts and waits of the last 30 to 60 seconds, and WAITING the transactions that are in the key's queue now. With
    access control, only an admin sees this table.

    \b
    Examples:
      ostraka txns
      ostraka txns --json
    """
    unfinished, contended, leaderless = _request_lists(session)
    if leaderless:
        note(f"the list of transactions may be incomplete: {_no_leader(leaderless)}")

    txn_table = Table(TXN_COLUMNS, map(_row, unfinished), breakable=("ANCHOR",))
    key_table = Table(KEY_COLUMNS, map(_key_row, contended), breakable=("CONTENDED KEY",))
    document = {"transactions": list(map(as_json, unfinished)), "contended_keys": list(map(as_json, contended))}
    session.print(document, [txn_table, "", key_table] if contended else [txn_table])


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

    lists = _request_lists(session)
    found = [txn for txn in lists.unfinished if txn.id == id]
    if lists.leaderless and not found:
        raise Failure(
            f"cannot determine whether the transaction has finished: {_no_leader(lists.leaderless)}", Exit.UNAVAILABLE
        )

    lines = [
        f"{_state(txn)} in shard {txn.shard} for {seconds(txn.age_ms)}, waits for {_waits_for(txn)}" for txn in found
    ]
    finished = "the transaction has finished: no shard has a record of it"
    session.print({"id": id, "transactions": [as_json(txn) for txn in found]}, lines or finished)
    return Exit.OK if found else Exit.ABSENT


class _Lists(NamedTuple):
    """The lists that the nodes report in their status."""

    unfinished: list[UnfinishedTransaction]
    contended: list[ContendedKey]
    leaderless: list[int]
    """The shards for which no leader has responded, so that their transactions may be missing."""


def _request_lists(session: Session) -> _Lists:
    layout, statuses = session.run(request_with_shards)
    led = {replica.shard for status in statuses for replica in status.replicas if replica.role == "leader"}
    leaderless = {shard.shard for shard in layout.shards} - led

    unfinished = [txn for status in statuses for txn in status.transactions]
    unfinished.sort(key=lambda txn: txn.age_ms, reverse=True)
    contended = [key for status in statuses for key in status.contended_keys]
    contended.sort(key=lambda key: key.conflicts, reverse=True)
    return _Lists(unfinished, contended[:SHOWN_KEYS], sorted(leaderless))


def _no_leader(shards: Sequence[int]) -> str:
    return f"no leader responded for {_shard_list(shards)}; see `ostraka status`"


def _shard_list(shards: Sequence[int]) -> str:
    noun = "shards" if len(shards) > 1 else "shard"
    return f"{noun} {', '.join(map(str, shards))}"


def _state(txn: UnfinishedTransaction) -> str:
    return "committed" if txn.committed else "staged"


def _waits_for(txn: UnfinishedTransaction) -> str:
    return _shard_list(txn.shards) if txn.committed else "its anchor"


def _row(txn: UnfinishedTransaction) -> tuple[object, ...]:
    return txn.id, _state(txn), seconds(txn.age_ms), txn.shard, _shown(txn.anchor), _waits_for(txn)


def _key_row(contended: ContendedKey) -> tuple[object, ...]:
    return _shown(contended.key), contended.shard, contended.conflicts, contended.waiters


def _shown(key: bytes) -> str:
    if len(key) <= SHOWN_BYTES:
        return printable(key)
    # The decoder holds back the bytes of a character that was cut in two.
    decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
    return printable(decoder.decode(key[:SHOWN_BYTES])) + "..."
