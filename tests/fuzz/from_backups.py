"""Backup files that were damaged after they were written."""

from functools import partial
from pathlib import Path
from random import Random

from ostraka.backup.errors import BackupFileError
from ostraka.backup.reader import BackupReader
from ostraka.backup.verification import verify
from ostraka_server.services.quotas import stored
from ostraka_server.wire.quota_pb2 import StoredQuotas
from tests.client.backup.files import shop
from tests.fuzz.decoder import Decoder


def decoders(directory: Path) -> list[Decoder]:
    """Return the decoders of backups, which keep their files in `directory`."""
    path = shop(directory / "backup.db")
    original = path.read_bytes()
    used = [offset for offset in range(len(original)) if any(original[max(offset - 2, 0) : offset + 3])]
    decode = partial(_damaged, path, original, used, _contents(path))
    quotas = StoredQuotas(quotas=[{"prefix": b"orders/", "id": 7, "limit_bytes": 1 << 30}]).SerializeToString()
    return [
        Decoder("backup file", (), decode, [original[:100]], (BackupFileError,), share=1),
        Decoder("restored quotas", ("quotas.stored:decode",), stored.decode, [quotas], shape=StoredQuotas, share=1),
    ]


def _damaged(path: Path, original: bytes, used: list[int], expected: object, data: bytes) -> None:
    """Damage a backup, and check that it is either rejected or reads as before.

    A database is larger than a case and consists mostly of zeros. The case therefore only selects the damage.
    """
    random, damaged = Random(data), bytearray(original)
    offset, kind = random.choice(used), random.random()
    if kind < 0.7:
        damaged[offset] ^= 1 << random.randrange(8)
    elif kind < 0.9:
        damaged[offset : offset + len(data)] = data
    else:
        damaged[random.choice((0, offset)) :] = data
    path.write_bytes(damaged)
    assert _contents(path) == expected


def _contents(path: Path) -> object:
    with BackupReader(path) as backup:
        verify(backup)
        cuts = [(cut, list(backup.rows(cut)), list(backup.leases(cut)), backup.settings(cut)) for cut in backup.cuts()]
        return backup.meta, cuts
