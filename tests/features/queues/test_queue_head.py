"""A node offers only unclaimed jobs, wherever a page of its read ends and however old they are."""

from itertools import batched, product
from random import Random
from unittest.mock import patch

import pytest

from ostraka import KeyValue
from ostraka._protocol.queue_keys import CLAIM, Entry, Keys
from ostraka.txn import Delete, Put
from ostraka_server.rules.machine.mvcc.overlay import Overlay
from ostraka_server.services.queues import head as head_module
from ostraka_server.services.queues.head import Demand, Head
from tests.rigs.clocks import virtual_time
from tests.simulation.stack.helpers.upgrades import until_upgraded
from tests.simulation.stack.simulator.cluster import DEFAULTS, run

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


@pytest.mark.simulation
@pytest.mark.deep
@pytest.mark.parametrize("split", [None, KEYS.failed, KEYS.job(12)])
def test_each_read_finds_what_a_read_from_the_start_would(split):
    async def scenario(cluster):
        client = cluster.client()
        if split:
            await client.split(split)
        head = Head(client, KEYS)
        random = Random(1)
        states = {}
        for step in range(200):
            # Jobs are mostly added in order and claimed from the front, but any one can return or disappear.
            ready = sorted(number for number, state in states.items() if state == "ready")
            number, state = random.choice(
                [(step // 4, "ready"), (random.randint(0, step // 4), random.choice(["ready", "gone"]))]
                + [(first, "running") for first in ready[:1] * 2]
            )
            job = KEYS.ready(Entry(number))
            changes = {
                "ready": [Delete(job + CLAIM)] if states.get(number, "gone") != "gone" else [Put(job, "")],
                "running": [Put(job, ""), Put(job + CLAIM, "")],
                "gone": [Delete(job), Delete(job + CLAIM)],
            }
            await client.txn(then=changes[state])
            states[number] = state

            if random.random() < 0.5:
                wanted = random.randint(1, 3)
                found = await head._read_at(await client.position(), Demand(wanted, None, lambda: None, False))
                expected = sorted(number for number, state in states.items() if state == "ready")[:wanted]
                assert [KEYS.entry(row.key).id for row in found.jobs] == expected, step

    with patch.multiple(head_module, REWIND_IDS_MAX=3, SPARE_KEYS=1):
        run(scenario, size=1)


@pytest.mark.simulation
@pytest.mark.deep
def test_the_jobs_of_a_long_group_do_not_make_the_node_pass_the_finished_jobs_again():
    passed = []
    keys = Overlay.keys

    def counting(*arguments):
        for key in keys(*arguments):
            passed.append(key)
            yield key

    async def scenario(cluster):
        await until_upgraded(cluster)
        queue = cluster.client().queue("work")
        await queue.put_many(["grouped"] * 5, group="long")
        running = await queue.take(0)
        await queue.put_many([""] * 1000)
        await queue.purge("ready")
        await queue.put("")
        await (await queue.take(0)).ack()

        with patch.object(Overlay, "keys", counting):
            for _ in range(4):
                await running.ack()
                running = await queue.take(0)
        assert passed and not [key for key in passed if key.startswith(KEYS.job(500))]

    run(scenario, size=1, store=DEFAULTS["store"])
