"""The stored backups. `backup-N` holds a backup in format N, and what its cluster returned at each cut.

`python -m tests.upgrade.backups` stores a backup in today's format. It never replaces one that is already stored.
"""

import json
import lzma
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ostraka import Client
from ostraka.backup._schema import FORMAT
from ostraka.backup.model import Lease
from ostraka.testing import Cluster
from tests.client.backup.files import create
from tests.e2e.commands import output

HERE = Path(__file__).parent
SETTINGS = {b"settings/example": b"\x00\xff"}
SHARED_LEASE = 2**64 - 2
OWNER = "checkout"
"""The owner of the shared lease. The other leases have none."""
HOUR_S = 3600


def unpack(version: int, directory: Path) -> tuple[Path, list[dict[str, Any]]]:
    """Copy a stored backup into `directory`. Return its path, and the rows, revisions and TTLs of each cut."""
    stored, path = HERE / f"backup-{version}", directory / "backup.db"
    path.write_bytes(lzma.decompress((stored / "backup.db.xz").read_bytes()))
    cuts = json.loads((stored / "contents.json").read_text())
    for cut in cuts:
        cut["rows"] = [(bytes.fromhex(key), bytes.fromhex(value), *numbers) for key, value, *numbers in cut["rows"]]
    return path, cuts


def _observed(client: Client) -> dict[str, Any]:
    rows, remaining_s = [], {}
    for kv in client.range():
        lease = client.read(kv.key).lease
        rows.append([kv.key.hex(), kv.value.hex(), kv.create_revision, kv.mod_revision, kv.version, lease])
        if lease:
            remaining_s[lease] = round(client.ttl(kv.key))
    return {"revisions": list(client.position().revisions), "remaining_s": remaining_s, "rows": rows}


def _record(cluster: Cluster, path: Path) -> list[dict[str, Any]]:
    client, cuts = cluster.client(), []

    def ostraka(*arguments: str) -> None:
        output("ostraka", "--endpoints", cluster.endpoints, *arguments)

    def take_cut(command: str) -> None:
        ostraka("backup", command, str(path))
        cuts.append(_observed(client))

    owned = Lease(SHARED_LEASE, 1000 * HOUR_S, 1000 * HOUR_S, owner=OWNER)
    create(seed := path.with_name("seed.db"), leases=[owned], settings=SETTINGS, time_ms=int(1000 * time.time()))
    ostraka(
        "restore", str(seed)
    )  # This gives the cluster its settings, an owned lease, and a shard that starts at "m".
    client.put_many({"orders/1": "new", "orders/2": "007", "empty": "", "größe": "ü", b"a\0b": b"\0", b"\xff": b"\xfe"})
    client.put("session", "active", ttl=HOUR_S)
    lease = client.lease(2 * HOUR_S, id=SHARED_LEASE)
    lease.grant(renew=False)
    client.put_many({"agents/1": "up", "workers/1": "up"}, lease=SHARED_LEASE)
    take_cut("create")

    client.put("orders/1", "paid")
    client.delete("orders/2")
    client.put("session", "permanent")
    ostraka("split", "orders/2")
    take_cut("update")

    client.put("orders/2", "again", ttl=3 * HOUR_S)
    lease.revoke()
    take_cut("update")
    return cuts


def main() -> None:
    stored = HERE / f"backup-{FORMAT}"
    if stored.exists():
        raise SystemExit(f"{stored} exists, and a stored backup is never regenerated")
    with TemporaryDirectory() as directory, Cluster(1) as cluster:
        path = Path(directory, "backup.db")
        cuts = _record(cluster, path)
        stored.mkdir()
        (stored / "backup.db.xz").write_bytes(lzma.compress(path.read_bytes()))
        (stored / "contents.json").write_text("[\n" + ",\n".join(map(json.dumps, cuts)) + "\n]\n")


if __name__ == "__main__":
    main()
