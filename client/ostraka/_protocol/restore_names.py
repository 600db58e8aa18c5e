"""The names under which a cluster records a restore. They identify the clusters from which its data has come."""

import re
from typing import Final

ORIGIN_KEY: Final = b"settings/origin"
"""The setting of a restored cluster that has its *origin*, as 8 big-endian bytes.

The origin is the id of the first cluster in a series of restores. Backups copy the setting, so all later ones keep it.
"""

_SOURCE: Final = re.compile(r"cut .* of cluster ([0-9a-f]{16})")


def name_of(cut: str, cluster_id: str) -> str:
    """Return the name for a restore of the cut with this description, from a backup of that cluster."""
    return f"cut {cut} of cluster {cluster_id}"


def source_of(name: str) -> int:
    """Return the id of the cluster in a restore's name, or 0 if it has none, as after an import from etcd."""
    match = _SOURCE.fullmatch(name)
    return int(match[1], 16) if match else 0
