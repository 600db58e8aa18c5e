"""When the batches and windows of a client's transfer grow."""

import pytest

from ostraka._protocol.pacing import SCALE_MAX, BulkPacer, growing
from ostraka.errors import ConnectionLost
from tests.rigs.clocks import virtual_time


async def size_after_batches(pacer, duration_s=0.25):
    size = growing(1)
    for _ in range(10):
        began = pacer.clock.now()
        await pacer.clock.sleep(duration_s)
        await pacer.after_batch(b"key", began, (size, size.size))
    return size.size


@pytest.mark.parametrize(
    ("probes_s", "options", "size"),
    [
        ([0.12, 0.12], {}, SCALE_MAX),
        ([0.12, 0.001], {}, 1),
        ([60, 60], {}, 1),
        ([0.12, 0.12], {"is_limited": lambda: True}, 1),
        ([0.12, 0.12], {"timeout": 0.9}, 1),
    ],
    ids=["distant", "one slow probe", "no quorum", "rate limit", "short timeout"],
)
@virtual_time
async def test_only_distance_makes_batches_grow(clock, probes_s, options, size):
    durations = iter(probes_s)

    assert await size_after_batches(BulkPacer(clock, lambda _: clock.sleep(next(durations)), **options)) == size
    assert clock.now() < 5


@virtual_time
async def test_quick_batches_need_no_probe_and_a_failed_probe_is_ignored(clock):
    probes = []

    async def fail(key):
        probes.append(key)
        raise ConnectionLost("the node is down")

    assert (await size_after_batches(BulkPacer(clock, fail), 0.005), probes) == (1, [])
    assert (await size_after_batches(BulkPacer(clock, fail)), probes) == (1, [b"key"] * 2)


@virtual_time
async def test_a_window_is_bounded_and_an_error_leaves_nothing_running(clock):
    running = set()
    counts = []

    async def numbers():
        for number in range(1000):
            yield number

    async def send(number):
        running.add(number)
        counts.append(len(running))
        try:
            await clock.sleep(0.12)
        finally:
            running.remove(number)
        if number == 100:
            raise ConnectionLost("the node is down")

    pacer = BulkPacer(clock, lambda _: clock.sleep(0.12))
    assert await pacer.measure(b"key")
    with pytest.raises(ConnectionLost):
        await pacer.for_each(numbers(), send, 2)
    assert (max(counts), running) == (2 * SCALE_MAX, set())
