"""A node offers only unclaimed jobs, wherever a page of its read ends."""

from itertools import batched, product

import pytest

from ostraka import KeyValue
from ostraka._protocol.queue_keys import CLAIM, Entry, Keys
from ostraka_server.services.queues.head import Demand, Head
from tests.rigs.clocks import virtual_time

KEYS = Keys("work")


class Pages:
    """Stands in for a scan of these keys."""

    def __init__(self, keys, size):
        self._pages = list(batched(keys, size, strict=False))

    @property
    def ended(self):
        return not self._pages

    async def page(self):
        return [KeyValue(key, b"", 1, 1, 1) for key in self._pages.pop(0)]


@pytest.mark.parametrize("delayed", [0, 3])
@virtual_time
async def test_the_first_ready_jobs_are_found(clock, delayed):
    head = Head(None, KEYS)
    later = [KEYS.delayed(Entry(number, 1000)) for number in range(10, 10 + delayed)]
    for states, size, wanted in product(product(("ready", "running", "skipped"), repeat=4), (1, 2, 3), (1, 2)):
        jobs = {KEYS.ready(Entry(number)): state for number, state in enumerate(states, 1)}
        claims = [key + CLAIM for key, state in jobs.items() if state == "running"]
        ready = [key for key, state in jobs.items() if state == "ready"]

        # A demand may also skip a job whose claim follows.
        def skips(row, jobs=jobs):
            return jobs[row.key] == "skipped" or (jobs[row.key] == "running" and KEYS.entry(row.key).id % 2 == 0)

        demand = Demand(wanted, skips, lambda: None, must_confirm=False)
        found = await head._read(Pages(sorted([*jobs, *claims, *later]), size), demand)
        assert [row.key for row in found.jobs] == ready[:wanted], (states, size)
        assert found.has_delayed == bool(delayed) or (found.has_delayed is None and len(ready) >= wanted)
