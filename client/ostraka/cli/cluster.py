"""`status`, `members`, `transfer-leader`: the cluster as its nodes see it."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from ostraka.cli.output import write, write_json, write_table
from ostraka.cli.records import text_field
from ostraka.cli.session import Session, global_options
from ostraka.errors import OstrakaError

if TYPE_CHECKING:
    from ostraka.aio import Client
    from ostraka.v1.cluster_pb2 import Member, StatusResponse

STATUS_COLUMNS = (
    "NODE",
    "ADDRESS",
    "STATE",
    "GROUP",
    "ROLE",
    "LEADER",
    "BALLOT",
    "DECIDED",
    "APPLIED",
    "CHECKPOINT",
    "REVISION",
    "VERSION",
    "LEVEL",
)


def as_json(message: Message) -> dict[str, object]:
    """A message for JSON: every field by its name in the proto, but the header; null for a message that is absent.

    fixed64 are minted ids and digests are hashes: both in hexadecimal (ids also because JSON readers round integers
    beyond 2**53). Other bytes as in `records`; of a list, all in base64 where one of them is not UTF-8.
    """
    document: dict[str, object] = {}
    for field in message.DESCRIPTOR.fields:
        if field.name == "header":
            continue
        name, value = field.name, getattr(message, field.name)
        if isinstance(value, Message):
            value = as_json(value) if message.HasField(name) else None
        elif isinstance(value, bytes) and not name.endswith("digest"):
            name, value = text_field(name, value)
        elif isinstance(value, bytes):
            value = value.hex()
        elif field.type == FieldDescriptor.TYPE_FIXED64:
            value = hexadecimal(value)
        elif field.type == FieldDescriptor.TYPE_BYTES:
            name, value = _text_list_field(name, value)
        elif not isinstance(value, (str, int, float)):
            value = [as_json(item) if isinstance(item, Message) else item for item in value]
        document[name] = value
    return document


def _text_list_field(name: str, items: Sequence[bytes]) -> tuple[str, list[str]]:
    """As `text_field`, for a list."""
    fields = [text_field(name, item) for item in items]
    if all(field == name for field, _ in fields):
        return name, [text for _, text in fields]
    return f"{name}_base64", [base64.b64encode(item).decode() for item in items]


def hexadecimal(identity: int) -> str:
    """An id of a replica or cluster as it is written everywhere: 16 hexadecimal digits."""
    return f"{identity:016x}"


@click.command()
@global_options
@click.pass_obj
def status(session: Session) -> None:
    """Show every node and the state of its replicas.

    Shows the leader of each group, and the last slot that each replica has decided and applied. Group 0 is the system
    group. A node that does not respond has the state "down". A replica whose data differs from that of the majority has
    the state "diverged".

    \b
    Examples:
      ostraka status
      ostraka --endpoints db1:7401 status --json
    """
    answers = session.run(ask_all)
    if session.json:
        write_json({"nodes": [_status_json(*answer) for answer in answers]})
        return
    mismatches = _mismatches(answers)
    write_table(STATUS_COLUMNS, [row for answer in answers for row in _status_rows(*answer, mismatches)], breakable=())
    for group, node, outvoted in sorted(mismatches):
        finding = (
            "has diverged from the majority" if outvoted else "differs from another replica, and no majority agrees"
        )
        click.echo(
            f"the replica of group {group} on {node} {finding}: see OstrakaReplicaDiverged in the runbook", err=True
        )
    for node, _, said in answers:
        if isinstance(said, Message) and said.declines_shards:
            click.echo(f"{node} takes no shards: its disk is full, or shards were taken from it by hand", err=True)


Answer = tuple[str, str, "StatusResponse | OstrakaError"]


async def ask_all(client: Client) -> list[Answer]:
    """(node, address, what it said) of every member, asked at the same time."""
    members = [(member.node, member.client_address) for member in (await client.members()).members]

    async def ask(node: str, address: str) -> Answer:
        try:
            return node, address, await client.status(address)
        except OstrakaError as error:
            return node, address, error

    return list(await asyncio.gather(*(ask(*member) for member in members)))


def _mismatches(answers: Sequence[Answer]) -> set[tuple[int, str, bool]]:
    """Return (group, node, whether it is outvoted) for each diverged replica that any node reports."""
    replicas = [replica for _, _, said in answers if isinstance(said, Message) for replica in said.replicas]
    return {(replica.group, each.node, each.outvoted) for replica in replicas for each in replica.mismatches}


def _status_json(node: str, address: str, said: StatusResponse | OstrakaError) -> dict[str, object]:
    about: dict[str, object] = {"node": node, "client_address": address, "up": isinstance(said, Message)}
    return about | (as_json(said) if isinstance(said, Message) else {"error": str(said)})


def _status_rows(
    node: str, address: str, said: StatusResponse | OstrakaError, mismatches: set[tuple[int, str, bool]]
) -> list[tuple[object, ...]]:
    if isinstance(said, OstrakaError):
        return [(node, address, "down", *[""] * (len(STATUS_COLUMNS) - 3))]
    state = "ready" if said.ready else "not ready"
    return [
        (
            node,
            address,
            "diverged" if (replica.group, node, True) in mismatches else state,
            replica.group,
            replica.role,
            replica.leader_node or "none",
            replica.ballot_round,
            replica.decided_through,
            replica.applied_slot,
            replica.checkpoint_slot,
            replica.revision,
            said.version,
            replica.feature_level or "",
        )
        for replica in said.replicas
    ] or [(node, address, state, *[""] * (len(STATUS_COLUMNS) - 5), said.version, "")]


@click.command()
@global_options
@click.pass_obj
def members(session: Session) -> None:
    """List the nodes and their addresses.

    And whether the node that was asked can reach them.

    \b
    Example:
      ostraka members
    """
    response = session.run(lambda client: client.members())
    if session.json:
        write_json({"asked": response.header.node, **as_json(response)})
        return
    write_table(
        ("NODE", "CLIENTS", "REPLICAS", "HTTP", "STATE", "GROUP:REPLICA"),
        [_member_row(member) for member in response.members],
        breakable=(),
    )


def _member_row(member: Member) -> tuple[object, ...]:
    replicas = " ".join(f"{replica.group}:{hexadecimal(replica.replica)}" for replica in member.replicas)
    addresses = (member.client_address, member.replica_address, member.http_address)
    return (member.node, *addresses, "reachable" if member.reachable else "unreachable", replicas)


@click.command("transfer-leader")
@click.argument("shard", type=click.IntRange(min=0))
@click.argument("node")
@global_options
@click.pass_obj
def transfer_leader(session: Session, shard: int, node: str) -> None:
    """Hand the leadership of SHARD to NODE.

    Returns once NODE leads. The node that led is handed no other shard for a minute; for an hour if this was its last.

    \b
    Example:
      ostraka transfer-leader 1 n2
    """
    if shard >= 1 << 32:
        raise click.UsageError(f"there is no shard {shard}: see `ostraka shards`")
    session.run(lambda client: client.transfer_leader(shard, node))
    if session.json:
        write_json({"shard": shard, "leader_node": node})
    else:
        write(b"shard %d is led by %b\n" % (shard, node.encode()))
