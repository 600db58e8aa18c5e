"""The `backup` command group, and its commands that read from a cluster: `create` and `update`."""

from __future__ import annotations

import click


@click.group()
def backup() -> None:
    """Create, update and inspect backups.

    A backup is a SQLite database with the keys, revisions and leases of a cluster.

    \b
    Examples:
      ostraka backup create shop.db
      ostraka backup update shop.db --follow
    """
