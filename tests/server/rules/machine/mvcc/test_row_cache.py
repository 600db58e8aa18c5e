"""The row caches of a node free their evicted rows gradually."""

from ostraka_server.rules.machine.mvcc.cache import Caches
from ostraka_server.rules.machine.mvcc.overlay import ROW_OVERHEAD_BYTES
from ostraka_server.rules.machine.mvcc.rows import UNKNOWN


def test_evicted_rows_are_freed_as_new_ones_arrive_and_stay_within_the_limit():
    row_bytes = ROW_OVERHEAD_BYTES + 4
    caches = Caches(200 * row_bytes)
    cache, waiting = caches.begin(1), []
    for number in range(500):
        cache.put(b"%04d" % number, None)
        waiting.append(len(caches._evicted))
        assert cache.size_bytes // row_bytes + waiting[-1] <= 200
        assert all(cache.get(key) is UNKNOWN for key in caches._evicted)
    assert waiting[200:250] == list(range(98, -1, -2))
