"""The rules for the key prefix of etcd's API that the SDK and the nodes share."""

from typing import Final

from ostraka._protocol.key_ranges import SMALLEST_KEY

DEFAULT_PREFIX: Final = b"etcd/"

PREFIX_KEY: Final = b"settings/etcd/prefix"
"""The cluster setting whose value is the prefix. It exists once the API is enabled."""

VALUE_BYTES_MAX: Final = 1536 * 1024
"""The size of a value under the prefix that a node accepts even if `limits.value_bytes_max` is lower."""

IMPORT_NAME: Final = "etcd "
"""The start of the name under which an import from etcd closes the shard, in place of the name of a backup."""


def how_to_resume(backup: str) -> str:
    """Return the advice for an operator whose restore or import, which has this name, was interrupted."""
    if backup.startswith(IMPORT_NAME):
        return "run `ostraka etcd import` again, or `ostraka etcd import --abandon`"
    return "run the same `ostraka restore` command again"


def is_inside(key: bytes, prefix: bytes) -> bool:
    """Return whether a shard that started at `key` would divide the keys with this prefix."""
    first_key = prefix or SMALLEST_KEY
    return key.startswith(prefix) and key > first_key
