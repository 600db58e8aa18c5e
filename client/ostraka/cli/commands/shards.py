"""The `shards` and `split` commands, which list and split shards."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from ostraka.cli.commands.cluster import Answer, as_json, ask_all
from ostraka.cli.output.console import printable, write, write_json, write_table
from ostraka.cli.session import Session, global_options
from ostraka.errors import OstrakaError

if TYPE_CHECKING:
    from ostraka.v1.cluster_pb2 import Shard

MEASURED = ("keys", "bytes", "writes_per_s", "reads_per_s")


@click.command()
@global_options
@click.pass_obj
def shards(session: Session) -> None:
    """List the shards with their ranges, leaders and load.

    Key counts and sizes come from the last checkpoint of the leader's store, which by default is up to 10 seconds old.
    Sizes include history. For a while after a split, each of the two shards also counts the keys of the other. Rates
    are averaged over a few seconds.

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
    """Return each shard's statistics as reported by its leader, with the read rate summed over all replicas."""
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
@click.option(
    "--shard", type=click.IntRange(1, 2**32 - 1), help="Split this shard in the middle of its keys, instead of at KEY."
)
@global_options
@click.pass_obj
def split(session: Session, key: str | None, shard: int | None) -> None:
    """Split a shard so that a new shard starts at KEY.

    The new shard takes over KEY and all later keys of the shard that currently contains KEY. Both shards keep serving
    requests during the split. If a shard already starts at KEY, nothing changes. See docs/shards.md for how sharding
    affects applications.

    \b
    Examples:
      ostraka split orders/
      ostraka split --shard 1
    """
    if (key is None) == (shard is None):
        raise click.UsageError("specify either KEY, the first key of the new shard, or --shard, the shard to split")
    made = session.run(lambda client: client.split(None if key is None else os.fsencode(key), shard=shard))
    if session.json:
        write_json(as_json(made))
    else:
        write(b"shard %d begins with %b\n" % (made.shard, printable(made.key).encode()))
