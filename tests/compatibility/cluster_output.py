"""The fields of the `--json` output of the commands that the fake client of `output.py` cannot serve."""

from contextlib import chdir
from pathlib import Path

from ostraka.testing import Cluster
from ostraka_cli.common.session import Session
from tests.compatibility.comparison import Offer
from tests.compatibility.output import json_fields, printed

COMMANDS = (
    *("increment counter", "expire counter 3600", "ttl counter", "position", "ping"),
    *("lease grant 3600", "lease list", "lease renew {lease}", "lease revoke {lease}"),
    *("locks", "lock-info door", "unlock door"),
    *("queue put jobs first", "queue size jobs"),
    *("health", "check", "upgrade", "upgrade --finish", "node list", "placement"),
    *("split m", "etcd enable", "etcd status"),
    *("role grant shop read,write --prefix shop/", "role list", "role show shop"),
    *("user add ada --role shop", "user edit ada --rate 10/s", "token create ada --ttl 1d", "token list"),
    *("user list", "user show ada", "access status", "access whoami", "access explain ada get shop/1"),
    *("user remove ada", "role remove shop"),
    *("backup create backup.db", "backup update backup.db", "backup info backup.db", "backup verify backup.db"),
)
"""The commands run in this order on one cluster, so a command may depend on the earlier ones."""


def offered(directory: Path) -> Offer:
    """Run the commands on a new cluster of one node. They write their files to `directory`."""
    with Cluster(1) as cluster, chdir(directory):
        client = cluster.client()
        client.lock("door", timeout=3600, label="holder").acquire()
        lease = client.lease(3600)
        lease.grant(renew=False)
        return {
            f"ostraka {command} --json": {"prints": _fields_printed(cluster, command.format(lease=lease.id))}
            for command in COMMANDS
        }


def _fields_printed(cluster: Cluster, command: str) -> list[str]:
    return json_fields(printed(f"--endpoints {cluster.endpoints} --timeout 30 {command} --json", Session()))
