"""The `check` command, which compares the replicas of every shard."""

from collections.abc import Iterator, Sequence

import click

from ostraka._core.state.base import core_of
from ostraka._protocol.etcd_prefix import how_to_resume
from ostraka.backup._replica_checks import ShardCheck, check_shards
from ostraka.errors import OstrakaError
from ostraka.v1.check_pb2 import ComparedReplica
from ostraka_cli.cluster.survey import survey
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.formats.records import text_fields
from ostraka_cli.common.output.console import printable
from ostraka_cli.common.output.printer import Report, Table
from ostraka_cli.common.output.progress import status_display
from ostraka_cli.common.session import Session, pass_session
lazy from ostraka.aio import Client

SCRUB_SHARE = 0.9
"""The approximate share of its time that the check of a large shard spends on verifying the values."""

EXITS = {"consistent": Exit.OK, "diverged": Exit.DIVERGED, "incomplete": Exit.UNAVAILABLE}

CONCLUSIONS = {
    "consistent": "All replicas that were checked are consistent.",
    "diverged": "See OstrakaReplicaDiverged in the runbook.",
    "incomplete": "No difference was found, but the check is incomplete. See `ostraka status`, and run it again.",
}

ACTIONS = {
    "automatic": "Its node rebuilds it automatically. Run `ostraka check` again to confirm that.",
    "running": "It is being rebuilt. Run `ostraka check` again to confirm the result.",
    "turned_off": "It is not repaired, because the setting check.repair is false on its node.",
    "too_soon": "It was already rebuilt within the last 24 hours, so the next repair waits. Check its node's hardware.",
    "no_majority": "Nothing is repaired until a majority of the voters agrees on all rows.",
}


@click.command()
@click.option(
    "--shard", type=click.IntRange(0, 2**32 - 1), metavar="N", help="Check only this shard. 0 is the system group."
)
@click.option(
    "--checksums-only",
    is_flag=True,
    help="Compare the checksums of the values without reading them. This is faster, but misses damage on the disk.",
)
@pass_session
def check(session: Session, shard: int | None, *, checksums_only: bool) -> int:
    """Compare the stored rows of all replicas.

    The command reads every row on every replica, while the cluster continues to serve requests. The nodes rebuild a
    replica that a majority contradicts, unless the setting check.repair is false. They also run this comparison once a
    day, at a limited rate.

    \b
    Exit codes:
      0  All replicas are consistent.
      3  No difference was found, but not all replicas could be checked.
      9  Replicas have diverged.

    \b
    Examples:
      ostraka check
      ostraka check --shard 3 --json
    """
    checks, restoring = session.run(lambda client: _run(client, shard, read_values=not checksums_only))
    result = _result(checks)
    document = {"result": result, "restoring": restoring or None, "shards": list(map(_document, checks))}
    session.print(document, _report(checks, restoring))
    return EXITS[result]


async def _run(client: Client, shard: int | None, *, read_values: bool) -> tuple[list[ShardCheck], str]:
    """Return the comparisons, and the name of the backup that is being restored, if any."""
    shard_count = 1 if shard is not None else len((await client.shards()).shards)
    fractions: dict[int, float] = {}
    with status_display(core_of(client).clock) as show:

        def progress(group: ShardCheck) -> None:
            fraction = group.keys / group.estimated_keys if group.estimated_keys else 1.0
            text = f"{group.keys:,} keys compared"
            if group.scrub_progress is not None:
                fraction = SCRUB_SHARE * group.scrub_progress + (1 - SCRUB_SHARE) * fraction
                text = f"{group.scrub_progress:.0%} of the rows verified, {text}"

            is_system_group = group.shard == 0
            if shard is not None or not is_system_group:  # The system group is too small to count next to the shards.
                fractions[group.shard] = fraction
            total = max(1, shard_count, len(fractions))  # A split may have added shards since they were counted.
            show(sum(fractions.values()) / total, f"{_name(group)}: {text}")

        checks = await check_shards(client, shard, progress, read_values=read_values)
    return checks, await _unfinished_restore(client)


async def _unfinished_restore(client: Client) -> str:
    """Return the name of the backup that is being restored, or an empty string if none is known."""
    try:
        found = await survey(client, lambda: core_of(client).timeout)
        return found.unfinished_restore()
    except OstrakaError:  # The comparisons are valid without the nodes' status.
        return ""


def _result(checks: Sequence[ShardCheck]) -> str:
    if any(group.has_diverged for group in checks):
        return "diverged"
    return "consistent" if all(group.is_complete for group in checks) else "incomplete"


def _name(group: ShardCheck) -> str:
    return f"shard {group.shard}" if group.shard else "the system group"


def _repair(group: ShardCheck, replica: ComparedReplica) -> str | None:
    """Return what is being done about a replica, as a key of `ACTIONS`, or None if it does not differ."""
    if replica.finding in (ComparedReplica.UNCHECKED, ComparedReplica.CONSISTENT):
        return None

    findings = [other.finding for other in group.replicas.values() if other.voter]
    has_majority = 2 * findings.count(ComparedReplica.CONSISTENT) > len(findings)
    can_be_repaired = has_majority and replica.finding == ComparedReplica.DIVERGED
    if replica.repair != ComparedReplica.RUNNING and not can_be_repaired:
        return "no_majority"
    return ComparedReplica.Repair.Name(replica.repair).lower()


def _report(checks: Sequence[ShardCheck], restoring: str) -> Report:
    rows = [
        (group.shard or "system", f"{group.keys:,}", ", ".join(group.replicas), _result([group])) for group in checks
    ]
    yield Table(("SHARD", "KEYS", "REPLICAS", "RESULT"), rows)
    yield ""
    yield from _conclusions(checks)
    if restoring:
        yield (
            f"A restore of {printable(restoring)} has not finished, so the data may be incomplete. If it was "
            f"interrupted, {how_to_resume(restoring)}."
        )


def _conclusions(checks: Sequence[ShardCheck]) -> Iterator[str]:
    for group in checks:
        if group.error:
            yield f"The check of {_name(group)} was not completed: {group.error}."
        for replica in group.replicas.values():
            subject = f"The {'replica' if replica.voter else 'learner'} of {_name(group)} on {replica.node}"
            repair = _repair(group, replica)
            if repair is not None:
                is_outvoted = replica.finding == ComparedReplica.DIVERGED
                finding = "has diverged from the majority" if is_outvoted else "differs from others"
                yield f"{subject} {finding}{_evidence(group, replica)}. {ACTIONS[repair]}"
            elif replica.finding == ComparedReplica.UNCHECKED:
                yield f"{subject} could not be checked: {replica.why}."
    yield CONCLUSIONS[_result(checks)]


def _evidence(group: ShardCheck, replica: ComparedReplica) -> str:
    if replica.node not in group.ranges:
        return " in its state digest" if replica.by_digest else ""
    start, end = group.ranges[replica.node]
    first = f'"{printable(start)}"' if start else "the first key"
    last = f'before "{printable(end)}"' if end else "the last key"
    return f" in its rows from {first} to {last}"


def _document(group: ShardCheck) -> dict[str, object]:
    return {
        "shard": group.shard,
        "result": _result([group]),
        "keys": group.keys,
        "error": group.error or None,
        "replicas": [_replica_document(group, replica) for replica in group.replicas.values()],
    }


def _replica_document(group: ShardCheck, replica: ComparedReplica) -> dict[str, object]:
    document: dict[str, object] = {
        "node": replica.node,
        "voter": replica.voter,
        "finding": ComparedReplica.Finding.Name(replica.finding).lower(),
        "by_digest": replica.by_digest,
        "repair": _repair(group, replica),
        "why": replica.why or None,
    }
    start, end = group.ranges.get(replica.node, (b"", b""))
    if start:
        document |= text_fields(start=start)
    if end:
        document |= text_fields(end=end)
    return document
