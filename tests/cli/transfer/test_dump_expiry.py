"""What `dump` and `load` do with keys that have a TTL or a lease, and with the keys of the recipes."""

import asyncio
import json
import math
import re
from pathlib import Path

import pytest

from ostraka._aio.recipes.backlog import LONG_LINE
from ostraka._protocol.recipe_keys import KINDS, ROOT, Family, is_counter_key, is_holder_key, pattern_of
from ostraka._util.background import ignore_outcome
from ostraka.aio import Client
from ostraka_cli.common.exits import Exit
from ostraka_cli.transfer.dump import TTL_READS_MAX
from tests.cli.in_memory import InMemory, in_memory

NAME = "jobs/line/\n/claim"
"""A name and a deduplication key that resemble the end of a holder key."""

pytestmark = pytest.mark.usefixtures("without_threads")


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "dump.jsonl"


async def hold_every_recipe(client: Client) -> list[object]:
    """Use the recipes so that each writes all its families of keys. Return the objects that must stay alive."""
    queue = client.queue(NAME, max_deliveries=1)
    await queue.put("failed")
    await (await queue.take()).fail("no")
    await queue.put("running", key=NAME)
    await queue.put("ready", key="other/claim")
    await queue.put("delayed", delay=3600)
    await queue.put("first", group=NAME, delay=3600)
    await queue.put("waiting", group=NAME)
    await client.queue("periodic").run(lambda job: None, every={NAME: 3600}, burst=True)

    permits = [client.semaphore(NAME, 1), client.rwlock(NAME).write(), client.rwlock("other").read()]
    for permit in permits:
        await permit.acquire()

    await asyncio.gather(*(client.barrier(NAME, 2).wait() for _ in range(2)))
    waits = [client.barrier(NAME, 2).wait()]
    for _ in range(LONG_LINE + 2):
        waits += [client.semaphore(NAME, 1).acquire(), client.rwlock(NAME).write().acquire()]
    waiting = [asyncio.create_task(wait) for wait in waits]
    for task in waiting:
        ignore_outcome(task)  # It fails when the client is closed.

    running = await queue.take()
    await queue.put("successor", key=NAME)
    return [running, permits, waiting]


async def expiries(client: Client) -> dict[bytes, float | None]:
    return {row.key: await client.ttl(row.key) async for row in client.range()}


def test_the_table_has_exactly_the_keys_that_the_recipes_write(shell: InMemory) -> None:
    async def written() -> dict[bytes, bool]:
        async with shell.client.watch(prefix=ROOT, only="put") as watch:
            _held = await hold_every_recipe(shell.client)
            return {event.key: bool(event.lease) async for event in watch.events(timeout=1)}

    has_lease = shell.runner.run(written())
    assert {key: is_holder_key(key) for key in has_lease} == has_lease
    assert not any(is_holder_key(b"copy/" + key) for key in has_lease)
    assert all(map(pattern_of(*Family).fullmatch, has_lease))
    for family in Family:
        kinds = {key.split(b"/")[1] for key in has_lease if pattern_of(family).fullmatch(key)}
        assert kinds == set(family.kinds), family


def test_the_counters_are_those_on_which_stored_entries_depend() -> None:
    released = re.compile(rb"_recipes/(queue/[^/]+/counter|(semaphore|rwlock|barrier)/[^/]+/tickets)")
    keys = [
        b"%b%b/%b/%b%b" % (ROOT, kind, name, family.start, rest)
        for kind in (*KINDS, b"lock")
        for name in (b"a", b"\n", b"", b"a/b")
        for family in Family
        for rest in (b"", b"\n", b"1")
    ]
    assert list(filter(is_counter_key, keys)) == list(filter(released.fullmatch, keys))


@pytest.mark.deep
@pytest.mark.parametrize("export", ["dump", "dump --drop-ttl", "range --json"])
def test_no_recipe_is_held_after_a_load(capfdbinary: pytest.CaptureFixture[bytes], file: Path, export: str) -> None:
    async def use(client: Client) -> None:
        async with await client.queue(NAME).take(timeout=1) as job:
            assert job.text == "running"
        for permit in (client.semaphore(NAME, 1), client.rwlock(NAME).read(), client.rwlock("other").write()):
            assert await permit.acquire(blocking=False)
        with pytest.raises(TimeoutError):
            await client.barrier(NAME, 2).wait(timeout=1)

    with in_memory(capfdbinary) as old:
        _held = old.runner.run(hold_every_recipe(old.client))
        old.advance(1)
        before = old.runner.run(expiries(old.client))
        exported = old(export)
    assert b"never expire" not in exported.err
    file.write_bytes(exported.out)

    with in_memory(capfdbinary) as new:
        assert b"Skipped %d keys" % sum(left != math.inf for left in before.values()) in new(f"load {file}").err
        assert new.runner.run(expiries(new.client)) == {key: left for key, left in before.items() if left == math.inf}
        new.runner.run(use(new.client))


@pytest.mark.parametrize(("puts", "next_id"), [(0, 4), (1, 4), (5, 6)])
def test_a_load_never_lowers_the_counter_of_job_ids(shell: InMemory, file: Path, puts: int, next_id: int) -> None:
    file.write_text('{"key":"_recipes/queue/q/counter","value":"3"}')
    queue = shell.client.queue("q")
    for _ in range(puts):
        shell.runner.run(queue.put("before"))

    assert shell(f"load {file}").code == 0
    assert shell.runner.run(queue.put("after")) == next_id


@pytest.mark.parametrize("options", ["", "--overwrite"])
def test_a_load_never_lowers_the_tokens_of_a_recipe(shell: InMemory, file: Path, options: str) -> None:
    async def token() -> int:
        async with shell.client.semaphore("shop/pool", 1) as permit:
            return permit.token

    shell.runner.run(token())
    shell(f"dump --prefix shop/ {file}")
    latest = shell.runner.run(token())
    assert b"tickets" in file.read_bytes()
    assert shell(f"load {file} {options}").code == 0
    assert shell.runner.run(token()) > latest


def test_an_edited_range_keeps_the_expiry_of_its_keys(shell: InMemory, file: Path) -> None:
    for line in ("put a old --ttl 60s", "put b same --ttl 90s", "put c old"):
        shell(line)
    file.write_bytes(shell("range --json").out.replace(b"old", b"new"))

    assert b"has another value: a\n" in shell(f"load {file}").err
    assert shell(f"load {file} --overwrite").code == 0
    assert shell("get a").out == shell("get c").out == b"new\n"
    assert shell.runner.run(expiries(shell.client)) == pytest.approx({b"a": 60, b"b": 90, b"c": math.inf}, abs=2)


def test_a_repeated_load_changes_no_job(shell: InMemory, file: Path) -> None:
    queue = shell.client.queue(NAME, max_deliveries=1)
    shell.runner.run(queue.put_many(["failed", "running", "ready"]))
    shell.runner.run(queue.put("delayed", delay=3600))

    async def take_two() -> object:
        await (await queue.take()).fail("no")
        return await queue.take()

    running = shell.runner.run(take_two())
    before = shell.runner.run(queue.jobs())
    shell(f"dump {file}")

    assert shell(f"load {file}").code == 0
    assert shell.runner.run(queue.jobs()) == before
    shell.runner.run(running.ack())


def test_jobs_appear_only_after_the_keys_that_their_handlers_may_change(shell: InMemory, file: Path) -> None:
    async def values_in_order_of_writing() -> list[bytes]:
        return [value for _, value in sorted([(row.mod_revision, row.value) async for row in shell.client.range()])]

    shell.runner.run(shell.client.queue(NAME).put("job", key="once"))
    shell.runner.run(shell.client.queue(NAME).put("job", delay=3600))
    shell.runner.run(shell.client.put_many({f"shop/{number}": "balance" for number in range(30)}))
    shell(f"dump {file}")
    shell("del --prefix _recipes/")

    assert shell(f"load {file} --callers 3").out.startswith(b"35 records")
    assert shell.runner.run(values_in_order_of_writing())[-2:] == [b"job", b"job"]


@pytest.mark.parametrize(("dump", "load"), [("--drop-ttl", ""), ("", "--drop-ttl")])
def test_drop_ttl_makes_keys_permanent(shell: InMemory, file: Path, dump: str, load: str) -> None:
    shell("put a 1 --ttl 60s")
    shell(f"dump {dump} {file}")
    shell("del a")
    assert shell(f"load {load} {file}").code == 0
    assert shell.runner.run(expiries(shell.client)) == {b"a": math.inf}


@pytest.mark.deep
def test_a_load_restores_the_time_that_each_key_had_left(shell: InMemory, file: Path) -> None:
    for number in range(TTL_READS_MAX + 1):
        shell.runner.run(shell.client.put(f"k{number}", "v", ttl=60 + 10 * number))
    shell("put kept v")
    shell.advance(20)
    before = shell.runner.run(expiries(shell.client))

    assert b"expire" not in shell(f"dump {file}").err
    shell("del --prefix k")
    assert shell(f"load {file}").code == 0
    assert shell.runner.run(expiries(shell.client)) == pytest.approx(before, abs=2)


def test_a_key_that_ends_during_the_dump_does_not_become_permanent(
    shell: InMemory, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def late_ttl(client: Client, key: bytes) -> float | None:
        await client.expire("kept", None)
        await shell.clock.sleep(10)
        return await ttl(client, key)

    ttl = Client.ttl
    shell("put gone v --ttl 5s")
    shell("put kept v --ttl 5s")
    with monkeypatch.context() as patch:
        patch.setattr(Client, "ttl", late_ttl)
        assert b"1 key expired or disappeared during the dump" in shell(f"dump {file}").err

    assert shell(f"load {file}").out.startswith(b"2 records")
    assert shell.runner.run(expiries(shell.client)) == {b"gone": pytest.approx(0.1, abs=0.1), b"kept": math.inf}


@pytest.mark.parametrize(
    "text",
    [
        '{"key":"a","value":"1","ttl_ms":"unknown"}\n{"key":"b","value":"1"}',
        '{"header":{},"kvs":[{"key":"YQ==","value":"MQ==","lease":7587},{"key":"Yg==","value":"MQ=="}]}',
    ],
    ids=["dump", "etcd"],
)
def test_a_key_with_an_unknown_expiry_is_skipped_and_listed(shell: InMemory, file: Path, text: str) -> None:
    file.write_text(text)
    outcome = shell(f"load {file}")
    assert outcome.code == Exit.CONDITION_FALSE and b"unknown expiry: a\n" in outcome.err
    assert shell.runner.run(expiries(shell.client)) == {b"b": math.inf}

    assert shell(f"load {file} --drop-ttl").code == 0
    assert shell.runner.run(expiries(shell.client)) == {b"a": math.inf, b"b": math.inf}


@pytest.mark.parametrize("ttl_ms", [-1, 1.5, "60", True, [], 10**30])
def test_an_invalid_ttl_is_reported_with_its_line(shell: InMemory, file: Path, ttl_ms: object) -> None:
    file.write_text(json.dumps({"key": "k", "value": "v", "ttl_ms": ttl_ms}))
    outcome = shell(f"load {file}")
    assert outcome.code == Exit.USAGE and b"line 1: 'ttl_ms' must be an integer" in outcome.err
