"""`Transaction.range` with a limit returns the right keys, and conflicts with exactly the part that it has read."""

from random import Random
from unittest.mock import patch

import pytest

from ostraka import NotACounter, TooLarge
from ostraka._aio.transactions import transaction as transactions
from ostraka.errors import Aborted
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import over_shards

KEYS = [b"a", b"b", b"b\0", b"c", b"d", b"e", b"f", b"g", b"h"]


def write_randomly(random, tx, model):
    """Make one write in a transaction and in the dict that models it."""
    key, end = sorted(random.sample(KEYS, 2))
    match random.choice(("put", "increment", "delete", "delete range")):
        case "put":
            tx.put(end, "7")
            model[end] = b"7"
        case "increment":
            tx.increment(key)
            model[key] = b"%d" % (int(model.get(key, 0)) + 1)
        case "delete":
            tx.delete(key)
            model.pop(key, None)
        case "delete range":
            tx.delete(key, end=end)
            for each in KEYS[KEYS.index(key) : KEYS.index(end)]:
                model.pop(each, None)


async def check_random_case(random, client, descending):
    stored = dict.fromkeys(random.sample(KEYS, 6), b"1")
    await client.delete("a", end="z")
    await client.put_many(stored)

    tx = client.transaction()
    tx.put("z", "1")
    model = stored | {b"z": b"1"}
    for _ in range(random.randrange(4)):
        write_randomly(random, tx, model)

    start = random.choice((b"", b"b", b"c"))
    end = random.choice((None, b"f", b"h"))
    limit = random.choice((None, 1, 2, 3, 5))
    rows = await tx.range(start, end, limit=limit, descending=descending)
    covered = sorted((key for key in (*KEYS, b"z") if start <= key < (end or b"~")), reverse=descending)
    assert [(kv.key, kv.value) for kv in rows] == [(key, model[key]) for key in covered if key in model][:limit]

    if len(rows) == limit:
        covered = covered[: covered.index(rows[-1].key) + 1]
    await tx.get("y")  # `holds` sends no request for a single read.
    await client.put_many({key: "2" for key in KEYS if key not in covered})
    assert await tx.holds()

    changed = random.choice((covered[-1], random.choice(covered)))
    await (client.delete(changed) if changed in stored and random.random() < 0.5 else client.put(changed, "2"))
    with pytest.raises(Aborted, match="was changed before the commit"):
        await tx.commit()


@pytest.mark.deep
@pytest.mark.parametrize("cases", [3, pytest.param(50, marks=pytest.mark.deep)])
@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("cuts", [(), (b"c", b"f")])
def test_a_range_agrees_with_a_model_in_its_result_and_its_conflicts(cuts, descending, cases):
    @virtual_time
    async def check(clock):
        random = Random(f"{cuts} {descending} {cases}")
        async with over_shards(clock, *cuts) as client:
            for _ in range(cases):
                with patch.object(transactions, "PAGE_KEYS", random.choice((1, 2, 100))):
                    await check_random_case(random, client, descending)

    check()


@pytest.mark.deep
@virtual_time
async def test_both_ends_of_a_range_that_is_too_large_to_compare_can_be_read(clock):
    async with over_shards(clock) as client:
        await client.put_many({f"log/{number:05}": "" for number in range(21_000)})

        async with client.transaction() as tx:
            (oldest,) = await tx.range(prefix="log/", limit=1)
            (newest,) = await tx.range(prefix="log/", limit=1, descending=True)
            tx.put("ends", oldest.key + b" " + newest.key)
        assert (await client.get("ends")).text == "log/00000 log/20999"

        tx = client.transaction()
        tx.put("count", str(len(await tx.range(prefix="log/"))))
        with pytest.raises(TooLarge, match="pass limit= to tx"):
            await tx.commit()


@virtual_time
async def test_a_limit_of_zero_reads_nothing_and_an_invalid_one_is_rejected(clock):
    async with over_shards(clock) as client, client.transaction() as tx:
        tx.put("a", "1")
        assert await tx.range(limit=0) == []
        with tx.outside():
            await client.put("b", "1")

        with pytest.raises(ValueError, match="limit must be 0 or more"):
            await tx.range(limit=-1)
        with pytest.raises(TypeError):
            await tx.range(limit=1.5)


@virtual_time
async def test_a_range_can_end_at_a_key_of_the_maximum_length(clock):
    async with over_shards(clock) as client:
        await client.put("k" * 4096, "1")
        async with client.transaction() as tx:
            tx.delete((await tx.range(limit=1))[0].key)
        assert await client.count() == 0


@virtual_time
async def test_an_invalid_increment_beyond_the_limit_does_not_fail_the_read(clock):
    async with over_shards(clock) as client:
        await client.put("b", "text")
        tx = client.transaction()
        tx.put("a", "1")
        tx.increment("b")

        assert [kv.key for kv in await tx.range(limit=1)] == [b"a"]
        with pytest.raises(NotACounter):
            await tx.range(limit=2)
