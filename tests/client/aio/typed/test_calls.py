"""The typed clients against the real state machine. Each scenario runs with asyncio and with the blocking client."""

import asyncio
import math
import threading
from dataclasses import dataclass, field, replace
from unittest.mock import patch
from uuid import UUID, uuid4

import pydantic
import pytest

from ostraka import Client, Fenced, InvalidValue, NoLeader, OutcomeUnknown, QueueEmpty, WaitCancelled, aio
from ostraka._core.calls import bulk
from ostraka._util.clock import BootClock
from ostraka.txn import Enqueue, Put
from tests.client.both_clients import done, each_client, entered, listed, run_with
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import ADDRESS, NodeTransport, over_shards


@dataclass
class User:
    name: str
    logins: int = 0


ADA = User("Ada")
GRACE = User("Grace")


def with_both_clients(scenario):
    """Turn `async def scenario(client, users)` into a test of each client. A scenario awaits its calls with `done`."""

    @each_client
    def test(kind):
        run_with(kind, lambda client: scenario(client, client.typed(User, prefix="users/")), b"users/b")

    return test


async def keys(items):
    return [item.key for item in await listed(items)]


@with_both_clients
async def test_put_get_and_delete(client, users):
    first = await done(users.put("ada", ADA, ttl=60))
    assert (await done(client.get("users/ada"))).value == b'{"name":"Ada","logins":0}'
    assert await done(client.ttl(users.key("ada"))) < math.inf

    assert users.decode((await done(users.put("ada", GRACE, prev=True))).prev) == ADA
    assert await done(users.get("ada")) == GRACE
    assert await done(users.get("ada", revision=first.revision)) == ADA

    assert (await done(users.delete("ada"))).deleted == 1
    assert await done(users.get("ada")) is None


@with_both_clients
async def test_a_stored_none_differs_from_a_missing_key(client, users):
    numbers = client.typed(int | None)
    await done(numbers.put("none", None))
    assert await done(numbers.get("none", 7)) is None
    assert await done(numbers.get("missing", 7)) == 7
    assert (await done(numbers.item("none"))).value is None
    assert await done(numbers.item("missing")) is None
    assert not await done(numbers.put("missing", 1, if_value=None))
    assert await done(numbers.put("none", 1, if_value=None))


@pytest.mark.deep
@with_both_clients
async def test_bulk_calls(client, users):
    names = [f"{letter}{number}" for letter in "az" for number in range(70)]
    await done(users.put_many((name, User(name)) for name in names))
    await done(users.put_many({"ada": ADA}))
    assert await done(users.get_many(["z1", "missing", "ada"])) == [User("z1"), None, ADA]

    async with entered(client.lock("lock")) as lock:
        assert await done(users.delete_many(["a0", *names, "missing"], fence=iter([lock]))) == 140
        stale = lock.fence
    with pytest.raises(Fenced):
        await done(users.delete_many(["ada"], fence=stale))
    assert await keys(users.range()) == ["ada"]


@with_both_clients
async def test_a_bulk_delete_that_fails_halfway_does_not_claim_that_nothing_changed(client, users):
    def names():
        yield "ada"
        raise NoLeader("a test")

    await done(users.put("ada", ADA))
    with patch.object(bulk, "WINDOW_KEYS", 1), pytest.raises(OutcomeUnknown, match="at least 1 of"):
        await done(users.delete_many(names()))


@with_both_clients
async def test_ranges_stay_within_the_prefix(client, users):
    await done(client.put_many({"users": "before", "users0": "after"}))
    await done(users.put_many({"ada": ADA, "grace": GRACE, b"\xff": ADA}))

    rows = users.range()
    assert [(item.key, item.value) for item in await listed(rows)] == [("ada", ADA), ("grace", GRACE), ("\udcff", ADA)]
    assert await done(users.get("\udcff", revision=rows.position)) == ADA
    assert await keys(users.range(start="b")) == await keys(users.range("b", "")) == ["grace", "\udcff"]
    assert await keys(users.range(end="b")) == await keys(users.range(prefix="a")) == ["ada"]
    assert await keys(users.range(descending=True, limit=1)) == ["\udcff"]
    assert await done(users.count()) == 3
    assert await done(client.typed(User).count(start="users0")) == 1

    assert (await done(users.delete(prefix=""))).deleted == 3
    assert await keys(client.range()) == [b"users", b"users0"]


@with_both_clients
async def test_conditions_compare_values_and_not_their_encodings(client, users):
    await done(client.put("users/ada", '{ "name": "Ada" }'))
    assert not await done(users.put("ada", GRACE, if_absent=True))
    assert not await done(users.put("ada", GRACE, if_value=GRACE))
    assert not await done(users.delete("ada", if_value=GRACE))
    assert await done(users.put("ada", GRACE, if_value=ADA))

    item = await done(users.item("ada"))
    assert await done(users.put("ada", ADA, if_revision=item.mod_revision))
    assert not await done(users.delete("ada", if_revision=item.mod_revision))
    assert await done(users.delete("ada", if_value=ADA))


@with_both_clients
async def test_a_transaction_reads_the_last_key_and_acknowledges_a_job(client, users):
    signups = client.typed(User).queue("signups")
    await done(signups.put(GRACE))
    await done(users.put_many({"ada": ADA, "bob": ADA}))
    await done(client.put("users0", "outside the prefix"))
    job = await done(signups.take(timeout=0))

    async with entered(client.transaction()) as tx:
        view = users.within(tx)
        (last,) = await done(view.range(limit=1, descending=True))
        view.put(last.key, job.value)
        view.ack(job)
        assert await done(signups.size()) == 1

    assert await done(users.get("bob")) == GRACE
    assert await done(signups.size()) == 0


@dataclass
class NewerUser(User):
    id: UUID = field(default_factory=uuid4)
    tags: list[str] = field(default_factory=list)


@with_both_clients
async def test_a_condition_ignores_only_the_defaults_that_each_read_generates(client, users):
    newer = client.typed(NewerUser, prefix="users/")
    await done(users.put("ada", ADA))
    first = await done(newer.get("ada"))
    second = await done(newer.get("ada"))

    assert not await done(newer.put("ada", first, if_value=replace(first, logins=1)))
    assert not await done(newer.put("ada", first, if_value=replace(first, tags=["admin"])))
    assert await done(newer.put("ada", first, if_value=first))
    assert not await done(newer.delete("ada", if_value=second)), "the id is stored now"


@with_both_clients
async def test_a_condition_ignores_a_default_of_a_model_that_changes_slowly(client, users):
    class Dated(pydantic.BaseModel):
        day: int = pydantic.Field(default_factory=lambda: today)
        tags: list[str] = pydantic.Field(default_factory=list)

    today = 1
    dated = client.typed(dict[str, list[Dated]])
    await done(client.put("key", '{"a":[{}]}'))
    seen = await done(dated.get("key"))
    changed = await done(dated.get("key"))
    changed["a"][0].tags.append("new")

    today = 2
    assert not await done(dated.delete("key", if_value=changed))
    assert not await done(dated.delete("key", if_value={"a": [Dated(day=7)]}))
    assert await done(dated.delete("key", if_value=seen))


@virtual_time
async def test_only_one_of_several_concurrent_swaps_succeeds(clock):
    async with over_shards(clock) as client:
        numbers = client.typed(int)
        await numbers.put("n", 0)
        swaps = await asyncio.gather(*(numbers.put("n", new, if_value=0) for new in range(1, 6)))
        assert sum(map(bool, swaps)) == 1


def log_in(user):
    user.logins += 1
    return user


@with_both_clients
async def test_an_update_keeps_the_expiry_and_does_not_modify_its_default(client, users):
    default = User("Ada")
    assert await done(users.update("ada", log_in, default=default, ttl=60)) == User("Ada", 1)
    assert await done(users.update("ada", log_in)) == await done(users.get("ada")) == User("Ada", 2)
    assert await done(client.ttl("users/ada")) < math.inf
    assert default == User("Ada")
    assert await done(users.update("new", lambda old: User(repr(old)))) == User("None")


@with_both_clients
async def test_a_failed_update_writes_nothing(client, users):
    written = await done(users.put("ada", ADA))
    with pytest.raises(ZeroDivisionError):
        await done(users.update("ada", lambda user: 1 // 0))
    with pytest.raises(TypeError, match="the value for key b'users/ada' cannot be stored as User"):
        await done(users.update("ada", lambda user: None))
    assert (await done(users.item("ada"))).mod_revision == written.revision


@virtual_time
async def test_concurrent_updates_are_all_applied(clock):
    async def log_in_later(user):
        await clock.sleep(0.001)
        return log_in(user)

    async with over_shards(clock) as client:
        users = client.typed(User)
        updates = [users.update("ada", each, default=ADA) for each in [log_in, log_in_later] * 10]
        assert sorted(user.logins for user in await asyncio.gather(*updates)) == list(range(1, 21))


def test_the_blocking_client_runs_an_update_function_on_the_calling_thread():
    with Client(ADDRESS, timeout=60, _transport=NodeTransport(BootClock())) as client:
        numbers = client.typed(int)
        assert numbers.update("n", lambda _: threading.get_ident()) == threading.get_ident()
        with pytest.raises(TypeError, match=r"use ostraka\.aio\.Client"):
            numbers.update("n", done)


@with_both_clients
async def test_a_transaction_reads_its_own_writes_and_commits_them_with_its_job(client, users):
    queue = users.queue("welcome")
    await done(users.put("ada", ADA))
    async with entered(client.transaction()) as tx:
        view = users.within(tx)
        view.put("grace", await done(view.get("missing", GRACE)), ttl=60)
        view.delete("ada")
        queue.enqueue(tx, GRACE)
        assert [await done(view.get(name)) for name in ("ada", "grace")] == [None, GRACE]
        assert await done(view.get_many(["grace", "ada"])) == [GRACE, None]
        assert [(item.key, item.value) for item in await done(view.range())] == [("grace", GRACE)]
        with tx.outside():
            assert await keys(users.range()) == ["ada"]

    assert await keys(users.range()) == ["grace"]
    assert [job.json() for job in await done(client.queue("users/welcome").jobs())] == [{"name": "Grace", "logins": 0}]


@with_both_clients
async def test_a_transaction_passes_for_update_on(client, users):
    await done(users.put("ada", ADA))
    async with entered(client.transaction()) as tx:
        with patch.object(tx, "get", wraps=tx.get) as get, patch.object(tx, "get_many", wraps=tx.get_many) as get_many:
            assert await done(users.within(tx).get("ada", for_update=True)) == ADA
            assert await done(users.within(tx).get_many(["grace", "ada"], for_update=True)) == [None, ADA]
    assert get.call_args.kwargs == get_many.call_args.kwargs == {"for_update": True}


@with_both_clients
async def test_an_invalid_value_fails_only_the_calls_that_need_it(client, users):
    await done(client.put("users/bad", "{}"))
    await done(users.put("grace", GRACE))
    for call in (
        lambda: users.get("bad"),
        lambda: users.get_many(["grace", "bad"]),
        lambda: users.update("bad", log_in),
        lambda: users.put("bad", ADA, if_value=ADA),
    ):
        with pytest.raises(InvalidValue, match="b'users/bad' is not a valid User: name: Field required"):
            await done(call())

    bad, good = await listed(users.range())
    with pytest.raises(InvalidValue):
        _ = bad.value
    assert (bad.raw.value, good.value) == (b"{}", GRACE)
    assert good.value is good.value
    assert await done(users.put("bad", ADA, if_revision=bad.mod_revision))


@with_both_clients
async def test_a_watch_continues_after_an_invalid_value(client, users):
    await done(users.put("ada", ADA))
    async with entered(users.watch(prefix="a", initial=True, prev_kv=True)) as watch:
        first = await done(watch.poll())
        assert (first.key, first.value, first.initial, first.prev) == ("ada", ADA, True, None)

        await done(client.put("users/ada", "broken"))
        await done(users.put("grace", GRACE))
        written = await done(users.put("ada", GRACE))
        await done(users.delete("ada"))

        bad = await done(watch.poll())
        with pytest.raises(InvalidValue, match="users/ada"):
            _ = bad.value
        assert bad.prev.value == ADA

        (good,) = await done(watch.poll_revision())
        assert (good.value, good.revision) == (GRACE, written.revision)

        deleted = await done(anext(watch) if isinstance(client, aio.Client) else next(watch))
        with pytest.raises(ValueError, match="check `kind` first"):
            _ = deleted.value
        assert await listed(watch.events(timeout=0)) == []
        assert watch.position is not None

    assert watch.closed
    assert await listed(watch) == []


@pytest.mark.parametrize("kind", [Client, aio.Client])
def test_a_subscription_logs_an_invalid_value_and_continues(kind, caplog):
    async def scenario():
        loop = asyncio.get_running_loop()
        received = loop.create_future()
        async with entered(kind(ADDRESS, timeout=60, _transport=NodeTransport(BootClock()))) as client:
            await done(client.put_many({"users/a": "broken", "users/b": '{"name": "Ada"}', "other": "1"}))

            @client.typed(User, prefix="users/").on_change(initial=True)
            def subscription(event):
                loop.call_soon_threadsafe(received.set_result, event.value)

            assert await received == ADA
            await done(subscription.close())

    asyncio.run(scenario())
    assert "b'users/a' is not a valid User" in caplog.text


@pytest.mark.deep
@with_both_clients
async def test_a_job_is_acknowledged_or_released_like_a_plain_one(client, users):
    queue = users.queue("welcome")
    number = await done(queue.put(ADA))
    with pytest.raises(ZeroDivisionError):
        async with entered(queue.take()):
            raise ZeroDivisionError
    await done((await done(queue.take())).release())

    async with entered(queue.take()) as job:
        assert (job.id, job.value, job.deliveries, job.attempts, job.lost) == (number, ADA, 3, 3, False)
        await done(job.ack(Put(users.key("ada"), users.encode(job.value)), Enqueue(queue, queue.encode(GRACE))))
    assert await done(users.get("ada")) == ADA

    async with entered(queue.take()) as job:
        assert job.value == GRACE
    assert await done(queue.size()) == 0

    queue.stop()
    with pytest.raises(WaitCancelled):
        await done(queue.take())


@with_both_clients
async def test_a_worker_skips_an_invalid_job_and_keeps_it_with_its_error(client, users):
    for limit, state in ((None, "delayed"), (1, "failed")):
        queue = users.queue(state, max_deliveries=limit)
        number = await done(queue.raw.put("broken"))
        await done(queue.put(ADA))
        async with entered(queue.take()) as job:
            assert job.value == ADA

        (kept,) = await done(queue.raw.jobs())
        assert (kept.state, kept.value) == (state, b"broken")
        assert f"job {number} of queue b'users/{state}' is not a valid User" in kept.error


def slow_queue(client, clock, on_decode=lambda: None):
    """Return a queue whose jobs are all invalid, and a patch with which releasing each takes 1 second."""
    release = aio.Job.release

    async def release_slowly(job, **options):
        await clock.sleep(1)
        await release(job, **options)

    queue = client.typed(int, codec=(str, lambda data: on_decode() or 1 // 0)).queue("numbers")
    return queue, patch.object(aio.Job, "release", release_slowly)


@pytest.mark.deep
@pytest.mark.parametrize(("timeout", "skipped"), [(2.5, 3), (0, 5)])
@virtual_time
async def test_invalid_jobs_do_not_extend_the_timeout_of_a_take(clock, timeout, skipped, caplog):
    async with over_shards(clock) as client:
        queue, slowly = slow_queue(client, clock)
        for number in range(10):
            await queue.put(number)
        with slowly, pytest.raises(QueueEmpty):
            await queue.take(timeout)
        assert caplog.text.count("a job was skipped") == skipped


@virtual_time
async def test_a_cancellation_between_two_jobs_ends_the_take(clock):
    async with over_shards(clock) as client:
        queue, slowly = slow_queue(client, clock, lambda: queue.cancel())
        await queue.put(1)
        with slowly, pytest.raises(WaitCancelled):
            await queue.take(30)


@virtual_time
async def test_a_worker_survives_the_failed_release_of_an_invalid_job(clock):
    async with over_shards(clock) as client:
        queue = client.typed(User).queue("users")
        await queue.raw.put("broken")
        await queue.put(ADA)
        with patch.object(aio.Job, "release", side_effect=NoLeader("a test")):
            async with queue.take() as job:
                assert job.value == ADA


@with_both_clients
async def test_invalid_arguments_are_rejected_with_a_remedy(client, users):
    for call, error, message in (
        (lambda: client.put("ada", {"name": "Ada"}), TypeError, r"not dict; .* client\.typed\("),
        (lambda: users.get(17), TypeError, r"a key must be str or bytes, not int: convert it with str\(\)"),
        (lambda: users.get_many("ada"), TypeError, "not a single key"),
        (lambda: users.delete_many("ada"), TypeError, "not a single key"),
        (lambda: users.put_many([ADA]), TypeError, "pairs"),
        (lambda: users.delete(), ValueError, "either a key or prefix="),
        (lambda: users.delete("ada", "grace"), TypeError, "positional"),
        (lambda: users.delete(prefix="", if_value=ADA), ValueError, "applies to one key"),
        (lambda: users.range(start="a", prefix="a"), ValueError, "not both"),
        (lambda: users.on_change(print), TypeError, "needs parentheses"),
    ):
        with pytest.raises(error, match=message):
            await done(call())
