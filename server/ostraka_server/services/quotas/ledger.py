"""Adds up the meters of all shards."""

from collections import Counter
from collections.abc import Mapping

from ostraka.v1.quota_pb2 import Quota
from ostraka_server.routing.gateway.routing import Layout
from ostraka_server.rules.commands.bounds import after_prefix
from ostraka_server.rules.machine import Machine
from ostraka_server.rules.machine.usage import counted_prefixes
from ostraka_server.services.quotas.stored import Limit
from ostraka_server.wire.quota_pb2 import ShardUsage


class QuotaLedger:
    """The latest meters of each shard that this node has heard of. They never expire."""

    def __init__(self) -> None:
        self.shards: dict[int, ShardUsage] = {}
        self.changes = 0
        """Increases whenever a total may have changed."""

    def add(self, usage: ShardUsage) -> None:
        """Use a shard's meters, unless later ones are known."""
        if self._is_later(usage.group, usage.recoveries, usage.slot):
            known = self.shards.get(usage.group)
            self.shards[usage.group] = usage
            if known is None or not _have_same_sizes(known, usage):
                self.changes += 1

    def add_replica(self, group: int, machine: Machine) -> None:
        """Use the meters of a replica on this node, unless later ones are known."""
        meters = machine.usage.meters
        recoveries, _ = machine.usage.version
        if not machine.is_applying and self._is_later(group, recoveries, machine.applied_slot):
            usage = ShardUsage(group=group, recoveries=recoveries, slot=machine.applied_slot)
            usage.ids.extend([meter.id for meter in meters])
            usage.sizes.extend([meter.size_bytes for meter in meters])
            usage.measuring.extend([meter.id for meter in meters if meter.next_key is not None])
            self.add(usage)

    def sizes(self, recoveries: int) -> Counter[int]:
        """Return the usage of each quota by its id, from the meters that were started after the same recovery.

        A child shard's meter starts at 0, and falls below it when inherited keys are deleted. A sum can therefore be
        negative while the parent's meter is unknown or outdated.
        """
        sizes = Counter[int]()
        for usage in self.shards.values():
            if usage.recoveries == recoveries:
                # The lists may come from a peer's report, and their lengths are not validated.
                for quota_id, size_bytes in zip(usage.ids, usage.sizes, strict=False):
                    sizes[quota_id] += size_bytes
        return sizes

    def describe(self, limits: Mapping[bytes, Limit], recoveries: int, layout: Layout) -> list[Quota]:
        """Return the quotas with their usage."""
        sizes = self.sizes(recoveries)
        measured = {
            group: set(usage.ids) - set(usage.measuring)
            for group, usage in self.shards.items()
            if usage.recoveries == recoveries
        }

        quotas = []
        for prefix, (quota_id, limit_bytes) in limits.items():
            shards = [shard for part in counted_prefixes(prefix) for shard in layout.within(part, after_prefix(part))]
            quota = Quota(prefix=prefix, limit_bytes=limit_bytes, used_bytes=max(0, sizes[quota_id]))
            quota.exceeded = quota.used_bytes >= limit_bytes
            quota.measuring = any(quota_id not in measured.get(shard.group, ()) for shard in shards)
            quotas.append(quota)
        return quotas

    def _is_later(self, group: int, recoveries: int, slot: int) -> bool:
        known = self.shards.get(group)
        return known is None or (recoveries, slot) > (known.recoveries, known.slot)


def _have_same_sizes(old: ShardUsage, new: ShardUsage) -> bool:
    return old.recoveries == new.recoveries and old.ids == new.ids and old.sizes == new.sizes
