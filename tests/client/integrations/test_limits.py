"""The storage for `limits`. The strategies run in the simulator, where keys expire in simulated time."""

import asyncio
import sys
import threading
from datetime import UTC, datetime
from random import Random

import pytest
from limits import parse
from limits.aio.strategies import STRATEGIES
from limits.errors import ConfigurationError, StorageError
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES as BLOCKING_STRATEGIES

from ostraka import NoLeader, OstrakaError, OutcomeUnknown, PermissionDenied, Retryable
from ostraka._core.state.base import core_of
from ostraka._util.clock import BootClock, next_turn
from ostraka.integrations import limits as integration
from tests.e2e.commands import output
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import ADDRESS, NodeTransport, contents, over_shards
from tests.simulation.stack.simulator.cluster import run

each_strategy = pytest.mark.parametrize("strategy", sorted(STRATEGIES))
SLIDING = ["moving-window", "sliding-window-counter"]


def limiter_of(strategy, client):
    storage = storage_from_string("async+ostraka://")
    storage.client = storage._client = client
    return STRATEGIES[strategy](storage)


async def burst(limiters, item, hits, cost=1):
    """Make concurrent hits through each limiter, and return the number of admitted ones."""
    return sum(await asyncio.gather(*(each.hit(item, cost=cost) for each in limiters for _ in range(hits))))


@pytest.mark.deep
@each_strategy
def test_concurrent_callers_get_exactly_the_limit_and_all_keys_expire(strategy):
    async def scenario(cluster):
        limiters, item = [limiter_of(strategy, cluster.client()) for _ in range(3)], parse("12/2 seconds")
        assert await burst(limiters, item, 1, cost=3) == 3
        assert await burst(limiters, item, 5) == 3
        assert (await limiters[0].get_window_stats(item)).remaining == 0
        await cluster.sleep(4.5)
        assert await burst(limiters, item, 5) == 12
        await cluster.sleep(9)
        assert await contents(limiters[0].storage.client) == {}

    run(scenario, size=1)


@pytest.mark.deep
def test_the_moving_window_frees_each_hit_separately_and_reports_the_oldest():
    async def scenario(cluster):
        limiter, item = limiter_of("moving-window", cluster.client()), parse("5/4 seconds")
        assert await limiter.hit(item, cost=2)
        await cluster.sleep(2)
        assert await burst([limiter], item, 9) == 3
        reset_time = (await limiter.get_window_stats(item)).reset_time
        assert reset_time == pytest.approx(integration._unix_time() + 2, abs=0.3)
        await cluster.sleep(2.5)
        assert await burst([limiter], item, 9) == 2

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(integration, "_unix_time", lambda: 1000.0)
        run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize(("idle_s", "admitted"), [(4.9, 3), (7.4, 9)])
def test_the_previous_window_of_the_counter_is_weighted_by_its_overlap(idle_s, admitted):
    async def scenario(cluster):
        limiters = [limiter_of("sliding-window-counter", cluster.client()) for _ in range(2)]
        item = parse("10/4 seconds")
        assert await limiters[0].hit(item, cost=10)
        await cluster.sleep(idle_s)
        assert not await limiters[0].hit(item, cost=10)
        assert await burst(limiters, item, 10) == admitted

    run(scenario, size=1)


@pytest.mark.deep
def test_a_hit_is_admitted_if_another_caller_starts_a_window_between_its_reads():
    async def scenario(cluster):
        client, item = cluster.client(), parse("10/4 seconds")
        limiter, other = (limiter_of("sliding-window-counter", each) for each in (client, cluster.client()))

        async def read_ttl_in_the_next_window(key):
            del client.ttl
            await cluster.sleep(1.0)
            assert await other.hit(item)
            return await client.ttl(key)

        assert await other.hit(item, cost=10)
        await cluster.sleep(7.4)
        assert await other.hit(item)
        client.ttl = read_ttl_in_the_next_window
        assert await limiter.hit(item, cost=3)
        assert "ttl" not in vars(client)

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(2))
def test_no_moving_window_exceeds_the_limit_when_the_leader_is_cut_off(seed):
    async def scenario(cluster):
        item, random, admitted = parse("10/2 seconds"), Random(seed), []

        async def caller(limiter, end):
            while (began := cluster.now) < end:
                cost = random.choice([1, 1, 3])
                if (await asyncio.gather(limiter.hit(item, cost=cost), return_exceptions=True))[0] is True:
                    admitted.append((began, cluster.now, cost))
                await cluster.sleep(random.uniform(0, 0.3))

        cluster.after(5, lambda: cluster.cut_off([cluster.leader], 3))
        end = cluster.now + 18  # The tally is replaced in this time.
        await asyncio.gather(*(caller(limiter_of("moving-window", cluster.client()), end) for _ in range(4)))
        windows = [[cost for a, b, cost in admitted if start <= a and b < start + 2] for start, _, _ in admitted]
        assert max(map(sum, windows)) == 10
        assert sum(cost for *_, cost in admitted) >= 40

    run(scenario, seed=seed)


@pytest.mark.deep
@pytest.mark.parametrize("strategy", SLIDING)
@pytest.mark.parametrize("is_warm", [False, True])
@virtual_time
async def test_a_caller_that_pauses_before_its_write_does_not_exceed_the_limit(clock, strategy, is_warm):
    async with over_shards(clock) as client:
        limiter, item, txn = limiter_of(strategy, client), parse("2/minute"), client.txn

        async def fill_before_the_write(compares=(), **branches):
            if compares:
                del client.txn
                await limiter.clear(item)  # The keys are replaced, as they are when a window ends.
                assert await burst([limiter], item, 2) == 2
            return await txn(compares, **branches)

        assert not is_warm or await limiter.hit(item)
        client.txn = fill_before_the_write
        assert not await limiter.hit(item)


@pytest.mark.parametrize("strategy", SLIDING)
@virtual_time
async def test_a_rejected_or_free_hit_writes_nothing(clock, strategy):
    async with over_shards(clock) as client:
        limiter, item = limiter_of(strategy, client), parse("2/minute")
        assert await burst([limiter], item, 2) == 2
        before = await client.position()
        assert [await limiter.hit(item, cost=cost) for cost in (1, 3, 0)] == [False, False, True]
        assert await client.position() == before


@pytest.mark.deep
@each_strategy
@virtual_time
async def test_any_identifier_has_a_limit_of_its_own(clock, strategy):
    names = ["a", "a/1/1/minute#unit", "a#", "a%23", "\udc80", "x" * 100_000, "x" * 100_001]
    async with over_shards(clock) as client:
        limiter, item = limiter_of(strategy, client), parse("1/minute")
        assert all([await limiter.hit(item, name) for name in names])
        await limiter.clear(item, "a")
        assert [name for name in names if await limiter.hit(item, name)] == ["a"]


@virtual_time
async def test_reset_deletes_only_its_prefix_in_pages(clock, monkeypatch):
    monkeypatch.setattr("ostraka._core.calls.paged_delete.PAGE_KEYS", 2)
    async with over_shards(clock, b"rate-limits/3") as client:
        storage = limiter_of("fixed-window", client).storage
        await client.put("rate-limits0", "other")
        for number in range(5):
            await storage.incr(str(number), 60)
        assert await storage.reset() == 5
        assert await contents(client) == {b"rate-limits0": b"other"}


@pytest.mark.deep
@each_strategy
def test_the_blocking_storage_serves_each_strategy(strategy):
    storage = storage_from_string(f"ostraka://{ADDRESS}", timeout=60, _transport=NodeTransport(BootClock()))
    with storage.client:
        limiter, item = BLOCKING_STRATEGIES[strategy](storage), parse("2/day")
        assert storage.check()
        assert [limiter.hit(item) for _ in range(3)] == [True, True, False]
        assert limiter.get_window_stats(item).reset_time > datetime.now(UTC).timestamp()
        limiter.clear(item)
        assert limiter.get_window_stats(item).remaining == 2


@pytest.mark.parametrize(("wrap_exceptions", "raised"), [(False, OstrakaError), (True, StorageError)])
def test_a_failure_is_raised_as_configured_and_fails_the_check(wrap_exceptions, raised):
    storage = storage_from_string("ostraka://", wrap_exceptions=wrap_exceptions)
    storage.client.close()
    assert not storage.check()
    for limiter in BLOCKING_STRATEGIES.values():
        with pytest.raises(raised):
            limiter(storage).hit(parse("1/second"))


@pytest.mark.parametrize(
    ("uri", "options", "timeout"),
    [("ostraka://a,b:2", {}, 1), ("ostraka://a/?timeout=3", {}, 3), ("ostraka://a/?timeout=3", {"timeout": 4}, 4)],
)
def test_the_timeout_is_one_second_unless_it_is_given(uri, options, timeout):
    assert core_of(storage_from_string("async+" + uri, **options).client).seconds(None) == timeout


@pytest.mark.parametrize(
    ("uri", "options"), [("ostraka://:secret@a", {}), ("ostraka://a", {"key_prefix": ""}), ("ostrakas://a", {"db": 1})]
)
def test_an_invalid_configuration_is_rejected_without_showing_the_url(uri, options):
    with pytest.raises(ConfigurationError) as raised:
        storage_from_string(uri, **options)
    assert "secret" not in str(raised.value)


class Outage:
    """Replaces a client. Its increments have a given outcome, and its reads wait until the outage ends."""

    def __init__(self, error):
        self.error, self.increments, self.probed, self.has_ended = error, 0, [], asyncio.Event()

    async def increment(self, *args, **kwargs):
        self.increments += 1
        await next_turn()
        if self.error:
            raise self.error
        return 1

    async def get(self, key):
        self.probed.append(key)
        await self.has_ended.wait()


async def outcomes(limiter, hits):
    results = await asyncio.gather(*(limiter.hit(parse("9/day")) for _ in range(hits)), return_exceptions=True)
    return {type(each) for each in results}


@pytest.mark.parametrize(("error", "rejection"), [(NoLeader, NoLeader), (OutcomeUnknown, Retryable)])
def test_hits_are_rejected_without_a_request_from_the_second_failure_until_the_probe_succeeds(error, rejection):
    async def scenario():
        limiter = limiter_of("fixed-window", client := Outage(error("down")))
        assert await outcomes(limiter, 5) == {error}  # Concurrent failures count as one.
        assert await outcomes(limiter, 1) == {error}
        assert await outcomes(limiter, 20) == {rejection} and not await limiter.storage.check()
        assert (client.increments, len(client.probed)) == (6, 1)

        client.error = None
        client.has_ended.set()
        await next_turn()
        assert await outcomes(limiter, 1) == {bool}

    asyncio.run(scenario())


def test_permanent_errors_and_separate_failures_are_not_an_outage():
    async def scenario():
        limiter = limiter_of("fixed-window", client := Outage(None))
        for client.error in [NoLeader("electing"), None, NoLeader("electing"), *[PermissionDenied("no grant")] * 3]:
            await outcomes(limiter, 1)
        assert (client.increments, client.probed) == (6, [])

    asyncio.run(scenario())


def test_an_outage_does_not_outlast_its_event_loop():
    limiter = limiter_of("fixed-window", client := Outage(NoLeader("down")))
    with asyncio.Runner() as runner:
        assert [runner.run(outcomes(limiter, 1)) for _ in range(3)] == [{NoLeader}] * 3
        client.error = None
        assert asyncio.run(outcomes(limiter, 1)) == {bool}


def test_the_blocking_storage_probes_on_a_thread():
    storage, has_ended, increments = storage_from_string("ostraka://"), threading.Event(), []
    storage.client.increment = lambda *args, **kwargs: increments.append(args) or fail(NoLeader("down"))
    storage.client.get = lambda key: has_ended.wait()
    for _ in range(5):
        with pytest.raises(NoLeader):
            storage.incr(key="ada", expiry=60)
    assert len(increments) == 2

    (probe,) = (each for each in threading.enumerate() if each.name == "ostraka-limits-probe")
    has_ended.set()
    probe.join()
    assert storage.check()


def fail(error):
    raise error


@pytest.mark.parametrize(("option", "status"), [("in_memory_fallback_enabled", 200), ("swallow_errors", 500)])
@pytest.mark.deep
def test_only_the_fallback_of_slowapi_survives_an_outage_as_the_guide_says(option, status):
    program = f"""
import fastapi, fastapi.testclient, slowapi, ostraka.integrations.limits
app, limiter = fastapi.FastAPI(), slowapi.Limiter(lambda: "ada", storage_uri="ostraka://", {option}=True)
limiter._storage.client.close()

@app.get("/")
@limiter.limit("9/day")
def index(request: fastapi.Request): ...

print(fastapi.testclient.TestClient(app, raise_server_exceptions=False).get("/").status_code)
"""
    assert int(output(sys.executable, "-c", program)) == status
