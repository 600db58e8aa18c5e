"""Each kind of stored thing survives each pair of an export and an import, or the commands say that it is left out."""

import asyncio
import math
import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import pytest

from ostraka import Client, aio
from ostraka._protocol.recipe_keys import Family, pattern_of
from ostraka.testing import Cluster, run_jobs
from ostraka_cli.app import run
from tests.cli.fakes import Outcome

pytestmark = [pytest.mark.e2e, pytest.mark.ci]

PLAIN = {"plain", "formula", "counter"}
EXPIRING = {"expiring", "leased"}
HOLDERS = {"CLAIMS", "CONTENDERS"}
QUEUE = {family.name for family in Family if family.kinds == (b"queue",)}
RECIPES = QUEUE | HOLDERS | {"TICKETS"}
KEYS = PLAIN | EXPIRING | {"binary"}
EVERYTHING = KEYS | RECIPES

SKIPPED = "that would have held a job"
UNKNOWN = "unknown expiry: shop/leased"
LEFT_OUT = "Left out 6 jobs"
QUEUES = "--prefix _recipes/queue/shop%2F"
QUERY = "backup query {backup} \"select key, value from kv_text where key glob 'shop/*'%s\""
TEXT_QUERY = QUERY % " and key != 'shop/binary' and lease is null"


class Trip(NamedTuple):
    """An export to standard output, or "" for the backup, and the import of its result."""

    export: str
    load: str
    kinds: set[str]
    """The kinds that arrive with their values, and expire if they did before. No other kind arrives."""
    messages: tuple[str, ...] = ()
    code: int = 0

    def __str__(self) -> str:
        return f"{self.export or 'backup'} | {self.load}"


TRIPS = [
    Trip("dump", "load", EVERYTHING - HOLDERS, (SKIPPED,)),
    Trip("dump --prefix shop/", "load", EVERYTHING - HOLDERS, (SKIPPED,)),
    Trip("dump", "load --prefix shop/", KEYS, (LEFT_OUT, QUEUES)),
    Trip("dump", f"load {QUEUES}", QUEUE - HOLDERS, (SKIPPED,)),
    Trip("dump --at {time}", "load", EVERYTHING - HOLDERS - EXPIRING, (SKIPPED, UNKNOWN), code=8),
    Trip("dump --at {time} --prefix shop/", "load", KEYS - EXPIRING, (LEFT_OUT, QUEUES, UNKNOWN), code=8),
    Trip(f"dump --at {{time}} {QUEUES}", "load", QUEUE - HOLDERS, (SKIPPED,)),
    Trip("range --json", "load", EVERYTHING - HOLDERS - EXPIRING, (SKIPPED, UNKNOWN), code=8),
    Trip("range --json --prefix shop/", "load", KEYS - EXPIRING, (UNKNOWN,), code=8),
    Trip("get --json shop/leased", "load", set(), (UNKNOWN,), code=8),
    Trip("get --json shop/plain shop/leased", "load", {"plain"}, (UNKNOWN,), code=8),
    Trip("", "load", EVERYTHING),
    Trip("", "load --prefix shop/", KEYS, (LEFT_OUT, QUEUES)),
    Trip("", f"load {QUEUES}", QUEUE),
    Trip(f"{QUERY % ''} --json", "load", KEYS - EXPIRING, (UNKNOWN,), code=8),
    Trip(f"{TEXT_QUERY} --csv --raw", "load", PLAIN),
    Trip(
        f"{QUERY % ''} --csv --raw", "load", set(), ("lease of 2 keys", "the byte 0xff", "nothing was loaded"), code=2
    ),
]


class Source(NamedTuple):
    """A cluster with each kind of thing for the application `shop/`, and for another one."""

    cluster: Cluster
    state: dict[bytes, tuple[bytes, bool]]
    backup: Path
    time: str


def state_of(client: Client) -> dict[bytes, tuple[bytes, bool]]:
    """Return the value of each key, and whether it expires."""
    return {row.key: (row.value, client.ttl(row.key) != math.inf) for row in client.range()}


def kind_of(key: bytes) -> str:
    families = [family.name for family in Family if pattern_of(family).fullmatch(key)]
    return families[-1] if families else key.partition(b"/")[2].decode()  # A claim also looks like a ready job.


async def fill(client: aio.Client, prefix: str) -> list[object]:
    """Store each kind of thing, and return the objects that must stay alive."""
    await client.put_many({f"{prefix}plain": "a\r\nb ", f"{prefix}formula": "@shop", f"{prefix}binary": b"\xff\0"})
    await client.increment(f"{prefix}counter", 7)
    await client.put(f"{prefix}expiring", "session", ttl=3600)
    lease = client.lease(3600)
    await lease.grant()
    await client.put(f"{prefix}leased", "service", lease=lease)

    queue = client.queue(f"{prefix}pay", max_deliveries=1, ttl=3600)
    await queue.put_many(["failed", "running"])
    await queue.put("ready", key="once")
    await queue.put("delayed", delay=3600)
    await (await queue.take()).fail("no")
    await client.queue(f"{prefix}idle").run(print, every={"report": "17 4 29 7 * UTC"}, burst=True)
    await client.queue(f"{prefix}hooks").put("waiting", group="g")
    index = client.queue(f"{prefix}index")
    await index.put("ended", key="once")
    async with index.take():
        await index.put("successor", key="once")

    permits = [
        client.semaphore(f"{prefix}pool", 1, timeout=3600),
        client.rwlock(f"{prefix}index", timeout=3600).write(),
    ]
    for permit in permits:
        await permit.acquire()
    return [lease, await queue.take(), permits]


def ostraka(cluster: Cluster, line: str, *more: object) -> int:
    return run([f"--endpoints={cluster.endpoints}", "--timeout=60", *shlex.split(line), *map(str, more)])


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Source]:
    with Cluster(1, split_at=["shop/f"]) as cluster, asyncio.Runner() as runner, ExitStack() as stack:
        owner = aio.Client(cluster.endpoints, timeout=60)
        stack.callback(lambda: runner.run(owner.close()))
        _held = [runner.run(fill(owner, prefix)) for prefix in ("shop/", "shopping/")]

        client = cluster.client(timeout=60)
        time = datetime.now(UTC) + timedelta(seconds=1)  # The history maps one time in each second to a revision.
        while datetime.now(UTC) < time:
            client.ping()
        backup = tmp_path_factory.mktemp("source") / "shop.db"
        assert ostraka(cluster, "backup create", backup) == 0

        state = state_of(client)
        assert set(map(kind_of, state)) == EVERYTHING
        assert {kind_of(key) for key, (_, expires) in state.items() if expires} == EXPIRING | HOLDERS
        yield Source(cluster, state, backup, time.isoformat())


@pytest.fixture(scope="module")
def target() -> Iterator[Cluster]:
    with Cluster(1) as cluster:
        yield cluster


@pytest.mark.parametrize("trip", TRIPS, ids=str)
def test_an_export_and_its_import_lose_only_what_they_report(
    source: Source, target: Cluster, trip: Trip, tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    client = target.client(timeout=60)
    client.delete(everything=True)

    file = source.backup
    reported = b""
    if trip.export:
        line = trip.export.format(time=source.time, backup=source.backup)
        exported = Outcome(ostraka(source.cluster, line), *capfdbinary.readouterr())
        assert exported.code == 0, exported.err
        file = tmp_path / "export"
        file.write_bytes(exported.out)
        reported = exported.err
    loaded = Outcome(ostraka(target, trip.load, file), *capfdbinary.readouterr())

    is_whole = "shop" not in str(trip)
    selected = {key: found for key, found in source.state.items() if is_whole or b"shopping" not in key}
    assert state_of(client) == {key: found for key, found in selected.items() if kind_of(key) in trip.kinds}
    assert loaded.code == trip.code
    for message in trip.messages:
        assert message.encode() in reported + loaded.err


def test_a_restore_loses_nothing(source: Source) -> None:
    with Cluster(1) as cluster:
        assert ostraka(cluster, "restore", source.backup) == 0
        assert state_of(cluster.client(timeout=60)) == source.state


MOVES = [("dump", "load"), ("backup create", "load"), ("backup create", "restore")]


@pytest.mark.parametrize(("export", "load"), MOVES)
def test_a_log_continues_in_order_in_another_cluster(tmp_path: Path, export: str, load: str) -> None:
    with Cluster(1) as second, Cluster(1) as first:  # The younger cluster starts with higher numbers.
        last = [first.client(timeout=60).append("log/", value) for value in "12"][-1]
        assert ostraka(first, export, tmp_path / "file") == ostraka(second, load, tmp_path / "file") == 0

        # Its consumer empties the log, so no key shows where the numbers must continue.
        client = second.client(timeout=60)
        assert [entry.text for entry in client.range(prefix="log/")] == ["1", "2"]
        client.delete(prefix="log/")
        client.append("log/", "3")
        assert [entry.text for entry in client.range(prefix="log/", after=last)] == ["3"]


@pytest.mark.parametrize(("export", "load"), MOVES)
def test_a_group_continues_in_order_in_another_cluster(tmp_path: Path, export: str, load: str) -> None:
    with Cluster(1) as first, Cluster(1) as second:
        queue = first.client(timeout=60).queue("hooks")
        queue.put_many(["1", "2", "3"], group="g")
        queue.take().fail("no")
        assert ostraka(first, export, tmp_path / "file") == ostraka(second, load, tmp_path / "file") == 0

        queue = second.client(timeout=60).queue("hooks")
        queue.put("4", group="g")
        seen: list[str] = []
        assert not run_jobs(queue, print) and queue.retry_failed() == 1
        run_jobs(queue, lambda job: seen.append(job.text))
        assert seen == ["1", "2", "3", "4"]


def test_a_grant_on_a_prefix_suffices_to_dump_its_recipes(
    source: Source, tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    access = source.cluster.client(timeout=60).access
    access.grant("shop", "read", prefix="shop/")
    access.add_user("shop", roles=["shop"])
    access.grant("admins", "admin")
    access.add_user("admin", roles=["admins"])
    tokens = {name: access.create_token(name).token for name in ("shop", "admin")}
    (tmp_path / "token").write_text(tokens["shop"])

    with Client(source.cluster.endpoints, token=tokens["admin"], timeout=60) as admin:
        admin.access.set_mode("on")
        try:
            assert ostraka(source.cluster, "dump --prefix shop/ --token-file", tmp_path / "token") == 0
        finally:
            admin.access.set_mode("off")
    assert len(capfdbinary.readouterr().out.splitlines()) == sum(b"shopping" not in key for key in source.state)
