"""The rules for the key prefix of etcd's API that the SDK and the nodes share."""

from typing import Final

DEFAULT_PREFIX: Final = b"etcd/"

PREFIX_KEY: Final = b"settings/etcd/prefix"
"""The cluster setting whose value is the prefix. It exists once the API is enabled."""

VALUE_BYTES_MAX: Final = 3 << 19
"""The size of a value under the prefix that a node accepts even if `limits.value_bytes_max` is lower."""


def is_inside(key: bytes, prefix: bytes) -> bool:
    """Return whether a shard that started at `key` would divide the keys with this prefix."""
    return key.startswith(prefix) and key > (prefix or b"\0")
