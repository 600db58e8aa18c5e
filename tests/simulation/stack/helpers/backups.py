"""Creates, updates and restores the backups of a simulated cluster."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from ostraka._protocol.row_hash import RowFields
from ostraka.backup._restore_steps import Steps
from ostraka.backup._writer import BackupWriter
from ostraka.backup.create import create_backup, create_stale_backup
from ostraka.backup.model import Lease, Shard
from ostraka.backup.reader import BackupReader
from ostraka.backup.restore import Restored, restore
from ostraka.backup.update import update_backup
from ostraka.backup.verification import verify
from ostraka.v1.exchange_pb2 import Command
from tests.simulation.clock import BEGIN_MS
from tests.simulation.stack.simulator.cluster import Cluster

SHARED, EXPIRY, KEYLESS = (1 << 63) + 1, 2, 3
LEASES = [Lease(SHARED, 60_000, 20_000), Lease(EXPIRY, 60_000, 8_000, True), Lease(KEYLESS, 60_000, 20_000)]
ROWS: list[RowFields] = sorted(
    [
        *((b"%c%02d" % (letter, n), bytes(300), 10 + n, 500 + n, 1 + n, 0) for letter in b"an" for n in range(40)),
        (b"b shared", b"1", 7, 8, 2, SHARED),
        (b"o shared", b"2", 7, 8, 2, SHARED),
        (b"p expiring", b"3", 9, 9, 1, EXPIRY),
    ]
)
SHARDS = [Shard(b"", 1000), Shard(b"m", 2000)]
SETTINGS = {b"settings/a": b"1", b"settings/b": b"2"}


async def directly(operation: Callable[[], Any]) -> Any:
    return operation()


create = partial(create_backup, run_blocking=directly)
create_stale = partial(create_stale_backup, run_blocking=directly)
update = partial(update_backup, run_blocking=directly)


def values_of_cuts(path: Path) -> list[dict[bytes, bytes]]:
    with BackupReader(path) as backup:
        verify(backup)
        return [dict(row[:2] for row in backup.rows(cut)) for cut in backup.cuts()]


def write_backup(path: Path, rows: list[RowFields] = ROWS, **fields: Any) -> Path:
    with BackupWriter(path) as writer:
        writer.add_rows(rows)
        writer.add_leases(LEASES)
        writer.commit(**{"time_ms": BEGIN_MS - 1000, "shards": SHARDS, "settings": SETTINGS, **fields})
    return path


async def restore_into(cluster: Cluster, path: Path, **options: Any) -> Restored:
    with BackupReader(path) as backup:
        return await restore(cluster.client(), backup, **{"wall": cluster.nodes[0].wall, **options})


@contextmanager
def before_each_step(hook: Callable[[str], Awaitable[None]]) -> Iterator[None]:
    """Call `hook` with the name of each step that writes, before the step is sent."""
    write, write_settings = Steps.write, Steps.write_settings

    async def hooked_write(steps: Steps, command: Command, key: bytes) -> Any:
        await hook(command.WhichOneof("request"))
        return await write(steps, command, key)

    async def hooked_settings(steps: Steps, *arguments: Any) -> None:
        await hook("settings")
        await write_settings(steps, *arguments)

    with patch.multiple(Steps, write=hooked_write, write_settings=hooked_settings):
        yield
