"""Saves the state of each group's checks in `checks.json`, so that it survives a restart."""

import logging
from collections.abc import Iterable

from google.protobuf import json_format

from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.shard.divergence import DigestCheck
from ostraka_server.replica.shard.row_check import RowMismatch
from ostraka_server.wire.replica_pb2 import GroupCheck, SavedChecks

log = logging.getLogger("ostraka.node")


def describe_mismatches(check: DigestCheck) -> GroupCheck:
    """Return a message with the row mismatches that this node has found in a group."""
    message = GroupCheck(group=check.rows.group)
    for node, (start, end, slot, is_outvoted) in sorted(check.rows.mismatches.items()):
        message.mismatches.add(node=node, start=start, end=end, slot=slot, outvoted=is_outvoted)
    return message


def describe(checks: Iterable[DigestCheck]) -> SavedChecks:
    """Return the state to save. Groups in their initial state are omitted."""
    saved = SavedChecks()
    for check in checks:
        message = describe_mismatches(check)
        rows = check.rows
        message.repaired_at_ms = check.repaired_at_ms
        message.outvoted = check.is_outvoted_by_digest
        if rows.has_progress:
            message.progress.compared_at_ms = rows.compared_at_ms
            message.progress.next_key = rows.next_key
        if message != GroupCheck(group=rows.group):
            saved.groups.append(message)
    return saved


def restore(check: DigestCheck, message: GroupCheck) -> None:
    """Continue from the state that an earlier process has saved."""
    check.repaired_at_ms = message.repaired_at_ms
    check.outvoted_before_restart = message.outvoted
    check.rows.compared_at_ms = message.progress.compared_at_ms
    check.rows.next_key = message.progress.next_key
    for found in message.mismatches:
        check.rows.mismatches[found.node] = RowMismatch(found.start, found.end, found.slot, found.outvoted)
    check.update_group()


def encode(saved: SavedChecks) -> str:
    """Return the content of the file."""
    return json_format.MessageToJson(saved, preserving_proto_field_name=True) + "\n"


def decode(text: str) -> SavedChecks:
    """Parse the content of the file. A damaged file is ignored, because the comparisons can start again."""
    try:
        return json_format.Parse(text or "{}", SavedChecks(), ignore_unknown_fields=True)
    except json_format.ParseError as error:
        log.warning("checks.json is damaged and is ignored", extra=fields(why=str(error)))
        return SavedChecks()
