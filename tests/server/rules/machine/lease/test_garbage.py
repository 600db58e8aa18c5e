"""Leases do not lengthen the pauses of the garbage collector, and are freed without it."""

import gc
import sys

from ostraka_server.rules.machine.lease.leases import Lease


def test_the_collector_scans_neither_a_lease_nor_its_copy():
    lease = Lease(1, 1000, 1000)
    lease.add_key(b"key", 10)
    assert not gc.is_tracked(lease) and not gc.is_tracked(lease.copy())


def test_a_lease_keeps_its_keys_across_collections_and_frees_them_with_itself():
    keys = [b"key %d" % number for number in range(5000)]
    references = sys.getrefcount(keys[0])
    lease = Lease(1, 1000, 1000)
    for key in keys:
        lease.add_key(key, 10)

    gc.collect(0)
    assert list(lease.sorted_keys()) == sorted(keys)

    del lease
    gc.collect(1)
    remaining = sys.getrefcount(keys[0])
    assert remaining == references
