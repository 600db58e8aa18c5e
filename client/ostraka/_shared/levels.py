"""The feature levels from which the SDK uses each feature of a cluster. `releases.py` maps them to releases.

The server has its own table, which the SDK cannot import. Until the nodes have reported a level, the SDK's router
has the level 0.
"""

from __future__ import annotations

from typing import Final

WRITE_BATCHES_LEVEL: Final = 9
"""Shards accept a `BatchRequest`."""

TXN_BATCHES_LEVEL: Final = 10
"""Shards accept batches of transactions, and updates in batches."""

ACCESS_LEVEL: Final = 10
"""A cluster can enforce permissions."""

CROSS_SHARD_BATCHES_LEVEL: Final = 12
"""Shards accept batches of cross-shard transactions."""

RESERVATIONS_LEVEL: Final = 12
"""Shards have reservations."""

SERVICE_LEVEL: Final = 12
"""The nodes offer the Queue service."""

CHECKSUMS_LEVEL: Final = 12
"""Every replica of a shard can hash by checksums."""

SUMS_LEVEL: Final = 13
"""Every replica of a shard can compute row sums."""

UNCONFIRMED_READS_LEVEL: Final = 13
"""All nodes serve unconfirmed reads. An older node confirms them."""

HAND_OFF_LEVEL: Final = 13
"""Every node finishes closing a session after its client has disconnected."""

BURSTS_LEVEL: Final = 13
"""A leader's heartbeats do not have to wait behind all the writes that it replicates."""

BOUNDS_LEVEL: Final = 14
"""Shards accept increments with bounds."""
