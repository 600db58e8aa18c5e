"""A shard that can be split with or without a division of its leases."""

from copy import deepcopy

from ostraka_server.base.values import EMPTY_STATE
from ostraka_server.rules.machine import Machine
from ostraka_server.rules.machine.lease.leases import KEY_PREFIX, PREFIX
from tests.server.rules.machine.bases import DictBase, flush
from tests.server.rules.machine.splitting import split_shard


class Shard:
    def __init__(self, base=None, **options):
        self.base = base or DictBase()
        self.machine = Machine(self.base, self.base.state if base else EMPTY_STATE, **options)

    def flush(self):
        if self.machine.unflushed_entries:
            flush(self.machine, self.base)

    def split(self, at, *, divides):
        """Split the shard in the order in which a node does it, and return the child."""
        split_shard(self.machine, 2, at)
        inherited = self.machine.lessor.divide() if divides else None
        self.flush()
        records = self.base.records()
        if divides:
            records = {name: data for name, data in records.items() if not name.startswith((PREFIX, KEY_PREFIX))}
        return Shard(deepcopy(self.base), group=2, records=records, inherited=inherited)
