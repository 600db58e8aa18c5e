"""The `members` and `transfer-leader` commands, and code shared by the commands that inspect the cluster."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import click
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from ostraka.cli.formats.records import text_field
from ostraka.cli.health import numbers
from ostraka.cli.output.console import write, write_json, write_table
from ostraka.cli.session import Session, global_options
from ostraka.errors import OstrakaError

if TYPE_CHECKING:
    from ostraka.aio import Client
    from ostraka.v1.cluster_pb2 import Member, StatusResponse

Answer = tuple[str, str, "StatusResponse | OstrakaError"]
"""A node's name and client address, with its status or the error that the request raised."""


def as_json(message: Message) -> dict[str, object]:
    """Convert a message to JSON: every field except the header, by its proto name. An absent message becomes null.

    Digests and fixed64 IDs are hexadecimal, because JSON readers round integers above 2**53. Other bytes are encoded as
    in `records`. If one element of a list is not UTF-8, the whole list is encoded in base64.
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
    """Return the JSON name and value of a list of byte strings, as `text_field` does for one."""
    fields = [text_field(name, item) for item in items]
    if all(field == name for field, _ in fields):
        return name, [text for _, text in fields]
    return f"{name}_base64", [base64.b64encode(item).decode() for item in items]


def hexadecimal(identity: int) -> str:
    """Format the ID of a replica or cluster as 16 hexadecimal digits."""
    return f"{identity:016x}"


async def ask_all(client: Client) -> list[Answer]:
    """Request the status of every node of the cluster."""
    return await ask_each(client, (await client.members()).members)


async def ask_each(client: Client, members: Iterable[Member], timeout: float | None = None) -> list[Answer]:
    """Request the status of each member concurrently, and return the results in the order of `members`."""

    async def ask(member: Member) -> Answer:
        try:
            return member.node, member.client_address, await client.status(member.client_address, timeout=timeout)
        except OstrakaError as error:
            return member.node, member.client_address, error

    return list(await asyncio.gather(*map(ask, members)))


@click.command()
@global_options
@click.pass_obj
def members(session: Session) -> None:
    """List the nodes and their addresses.

    STATE says whether the responding node can reach each node. The last column lists the ID of the node's replica in
    each replication group. Group N holds shard N, and group 0 holds the cluster's metadata.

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
    groups: dict[int, list[int]] = {}  # A new shard inherits the replica IDs of the shard that it was split from.
    for replica in member.replicas:
        groups.setdefault(replica.replica, []).append(replica.group)
    replicas = " ".join(f"{numbers(sorted(each))}:{hexadecimal(identity)}" for identity, each in groups.items())
    addresses = (member.client_address, member.replica_address, member.http_address)
    return (member.node, *addresses, "reachable" if member.reachable else "unreachable", replicas)


@click.command("transfer-leader")
@click.argument("shard", type=click.IntRange(min=0))
@click.argument("node")
@global_options
@click.pass_obj
def transfer_leader(session: Session, shard: int, node: str) -> None:
    """Transfer the leadership of SHARD to NODE.

    The command returns when NODE is the leader. Automatic balancing gives the previous leader no other shard for a
    minute, or for an hour if this was the last shard that it led.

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
