"""The former home of the layout. Import these names from `routing.py`."""

from ostraka_server.gateway.routing import (
    FIRST_GROUP,
    FIRST_LAYOUT,
    FIRST_SHARD,
    LAYOUT_KEY,
    SHARDS,
    SHARDS_MAX,
    SYSTEM_GROUP,
    Layout,
    MalformedLayout,
    Shard,
    allot,
)

__all__ = [
    "FIRST_GROUP",
    "FIRST_LAYOUT",
    "FIRST_SHARD",
    "LAYOUT_KEY",
    "SHARDS",
    "SHARDS_MAX",
    "SYSTEM_GROUP",
    "Layout",
    "MalformedLayout",
    "Shard",
    "allot",
]
