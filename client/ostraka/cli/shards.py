"""`shards` and `split`: which shard has which keys, how much is in it and asked of it; and more of them."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from ostraka.cli.cluster import Answer, as_json, ask_all
from ostraka.cli.output import printable, write, write_json, write_table
from ostraka.cli.session import Session, global_options
from ostraka.errors import OstrakaError

if TYPE_CHECKING:
    from ostraka.v1.cluster_pb2 import Shard

MEASURED = ("keys", "bytes", "writes_per_s", "reads_per_s")


@click.command()
@global_options
@click.pass_obj
def shards(session: Session) -> None:
    """List the shards: their keys, size, load and leaders.

    Keys and sizes are those of the leader's store at its last checkpoint, by default up to 10 s ago; sizes include the
    history. For a while after a split both parts count the other's keys too. Rates are averages over some seconds.

    \b
    Examples:
      ostraka shards
      ostraka shards --json
    """
    response = session.run(lambda client: client.shards())
    measured = _measured(session.run(ask_all))
    if session.json:
        document = as_json(response)
        document["shards"] = [as_json(shard) | measured.get(shard.shard, {}) for shard in response.shards]
        write_json(document)
        return
    write_table(
        ("SHARD", "FROM", "BEFORE", "LEADER", "ADDRESS", "KEYS", "SIZE", "WRITES/S", "READS/S"),
        [_row(shard, measured.get(shard.shard, {})) for shard in response.shards],
        breakable=("FROM", "BEFORE"),
    )


def _measured(answers: Iterable[Answer]) -> dict[int, dict[str, int]]:
    """By shard: what its leader says of it, with the reads that all replicas have answered."""
    replicas = [each for *_, said in answers if not isinstance(said, OstrakaError) for each in said.replicas]
    reads = Counter[int]()
    for replica in replicas:
        reads[replica.shard] += replica.reads_per_s
    return {
        replica.shard: {name: getattr(replica, name) for name in MEASURED} | {"reads_per_s": reads[replica.shard]}
        for replica in replicas
        if replica.role == "leader"
    }


def _row(shard: Shard, measured: dict[str, int]) -> tuple[object, ...]:
    size = f"{measured['bytes'] / 2**20:.1f} MiB" if measured else ""
    return (
        shard.shard,
        printable(shard.start) or "first key",
        printable(shard.end) or "no end",
        shard.leader_node or "none",
        shard.leader_address,
        measured.get("keys", ""),
        size,
        measured.get("writes_per_s", ""),
        measured.get("reads_per_s", ""),
    )


@click.command()
@click.argument("key", required=False)
@click.option("--shard", type=click.IntRange(1, 2**32 - 1), help="Split this one in the middle of its keys.")
@global_options
@click.pass_obj
def split(session: Session, key: str | None, shard: int | None) -> None:
    """Have a new shard begin with KEY.

    It takes over the keys from KEY on, of the shard that has them now, while both go on serving. Where a shard begins
    with KEY already, nothing is done. docs/shards.md tells what several shards mean for programs.

    \b
    Examples:
      ostraka split orders/
      ostraka split --shard 1
    """
    if (key is None) == (shard is None):
        raise click.UsageError("name the first key of the new shard, or --shard for the one that is to be split")
    made = session.run(lambda client: client.split(None if key is None else os.fsencode(key), shard=shard))
    if session.json:
        write_json(as_json(made))
    else:
        write(b"shard %d begins with %b\n" % (made.shard, printable(made.key).encode()))
