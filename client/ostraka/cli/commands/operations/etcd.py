"""The `etcd` commands, which enable etcd's API and show its state."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import click

from ostraka._shared.etcd_prefix import DEFAULT_PREFIX
from ostraka.cli.output.console import printable
from ostraka.cli.output.messages import as_json
from ostraka.cli.session import Session, pass_session

if TYPE_CHECKING:
    from ostraka.v1.cluster_pb2 import EtcdStatusResponse


@click.group()
def etcd() -> None:
    """Enable etcd's v3 API, or show its state.

    Nodes serve the API on the addresses in the settings listen_etcd and listen_etcd_http.

    \b
    Examples:
      ostraka etcd enable
      ostraka etcd status
    """


@etcd.command()
@click.option(
    "--prefix", default=DEFAULT_PREFIX.decode(), show_default=True, help="Store etcd's keys under this key prefix."
)
@pass_session
def enable(session: Session, prefix: str) -> None:
    """Enable etcd's API on a key prefix.

    The prefix becomes a shard of its own that is never split. This cannot be undone, and the prefix cannot be changed
    later. No shard may start inside the prefix, so an empty prefix needs a cluster with one shard. It is safe to repeat
    the command, for example after it was interrupted.

    \b
    Examples:
      ostraka etcd enable
      ostraka etcd enable --prefix kubernetes/
    """
    _show(session, session.run(lambda client: client.enable_etcd(os.fsencode(prefix))))


@etcd.command()
@pass_session
def status(session: Session) -> None:
    """Show whether etcd's API is enabled, and on which prefix.

    \b
    Example:
      ostraka etcd status
    """
    _show(session, session.run(lambda client: client.etcd_status()))


def _show(session: Session, response: EtcdStatusResponse) -> None:
    if response.enabled:
        keys = f"the prefix {printable(response.prefix)}" if response.prefix else "all keys"
        leader = f", led by {response.leader_node}" if response.leader_node else ""
        text = f"etcd's API is enabled on {keys} (shard {response.shard}{leader})"
    else:
        text = "etcd's API is not enabled: run `ostraka etcd enable`"
    session.print(as_json(response), text)
