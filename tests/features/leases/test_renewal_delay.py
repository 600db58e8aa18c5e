"""Background renewals wait briefly to share a log entry, but never when their holder may need the time."""

import asyncio

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.shard.proposals import SMALL_RENEWAL_MAX
from ostraka_server.replica.shard.waits.renewal_delay import DELAY_MAX_S, DELAY_SHARE
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.simulator.slow_entries import slow_down

pytestmark = pytest.mark.simulation

TTL_S = 2.0
LEASE, SHORT, LONG, ABSENT = range(7, 11)


def leader(cluster):
    return cluster.must_lead.up.replicas.groups[FIRST_GROUP]


def renewal(*leases, background=True, **options):
    return Command(renew={"key": b"a", "leases": leases or [LEASE], "background": background, **options})


def submit(cluster, command, timeout_s=20.0):
    """Give a command to the leader, and return a future of its reply."""
    group = leader(cluster)
    replied = asyncio.get_running_loop().create_future()
    call = Call(command.SerializeToString(), command, group._clock.now() + timeout_s, replied.set_result)
    group.submit(call)
    return replied


def delay_s(cluster, command, timeout_s=20.0):
    """Return the delay that the leader would give to a command now."""
    group = leader(cluster)
    call = Call(command.SerializeToString(), command, group._clock.now() + timeout_s, lambda reply: None)
    return group.calls.waits.delay_s(call)


async def grant(cluster, lease, ttl_s):
    await submit(cluster, Command(grant={"key": b"a", "lease": lease, "ttl_ms": int(1000 * ttl_s)}))


async def keep_for_one_ttl(cluster):
    for _ in range(4):
        await cluster.sleep(TTL_S / 4)
        assert (await submit(cluster, renewal(background=False))).renew.remaining_ms[0]


async def settle(cluster):
    """Grant `LEASE` in a shard that has been undisturbed for its TTL."""
    await cluster.sleep(TTL_S + 1)
    await grant(cluster, LEASE, TTL_S)


@pytest.mark.deep
def test_the_delay_is_a_small_part_of_the_shortest_time_that_the_holder_may_have():
    async def scenario(cluster):
        await cluster.sleep(11)
        for lease, ttl_s in (LONG, 10), (LEASE, TTL_S), (SHORT, 0.5):
            await grant(cluster, lease, ttl_s)

        assert delay_s(cluster, renewal(LONG)) == DELAY_MAX_S
        assert delay_s(cluster, renewal(LONG), timeout_s=0.2) == pytest.approx(DELAY_SHARE * 0.2)
        assert 0 < delay_s(cluster, renewal(LONG, SHORT, LEASE)) <= DELAY_SHARE * 0.5

        await submit(cluster, renewal(LEASE, ttl_ms=60_000, add=True))
        assert delay_s(cluster, renewal(LEASE)) == pytest.approx(DELAY_SHARE * TTL_S)

        await cluster.sleep(9)
        assert 0 < delay_s(cluster, renewal(LONG)) <= DELAY_SHARE * 1

    run(scenario, size=1)


def test_only_a_small_background_renewal_that_resets_the_time_of_existing_leases_waits():
    async def scenario(cluster):
        await settle(cluster)
        assert delay_s(cluster, renewal()) > 0
        for command in (
            renewal(background=False),
            renewal(ttl_ms=9000),
            renewal(add=True),
            renewal(shards=[2]),
            renewal(LEASE, ABSENT),
            renewal(*[LEASE] * (SMALL_RENEWAL_MAX + 1)),
        ):
            assert delay_s(cluster, command) == 0, command

    run(scenario, size=1)


async def elect(cluster):
    await cluster.client().transfer_leader(FIRST_GROUP, cluster.followers[0].name)
    await cluster.until(lambda: cluster.leader is not None and leader(cluster).calls.waits._lease_clock.is_running, 5.0)


async def split(cluster):
    client = cluster.client()
    splitting = asyncio.ensure_future(client.split("m"))
    while not splitting.done():
        await submit(cluster, renewal(background=False))
        await cluster.sleep(0.1)
    await splitting
    await submit(cluster, Command(put={"key": b"a"}))  # The entry that completes the split precedes this one.


async def pause_the_lease_clock(cluster):
    group = leader(cluster)
    group.calls.waits._lease_clock.pause(group._clock.now())
    assert delay_s(cluster, renewal()) == 0
    await submit(cluster, Command(put={"key": b"a"}))  # The leader's next step resumes the clock.


# With several nodes, a split can be followed by a transfer that balances the leaders.
@pytest.mark.deep
@pytest.mark.parametrize(("disrupt", "nodes"), [(elect, 3), (split, 1), (pause_the_lease_clock, 1)])
def test_no_renewal_waits_for_one_ttl_after_a_disruption(disrupt, nodes):
    async def scenario(cluster):
        await settle(cluster)
        assert delay_s(cluster, renewal()) > 0

        await disrupt(cluster)
        assert (await submit(cluster, renewal(background=False))).renew.remaining_ms[0]
        assert delay_s(cluster, renewal()) == 0

        await keep_for_one_ttl(cluster)
        assert delay_s(cluster, renewal()) > 0

    run(scenario, size=nodes)


def test_no_renewal_waits_while_the_leader_has_a_backlog():
    async def scenario(cluster):
        await settle(cluster)
        slow_down(leader(cluster), b"slow", 0.5)
        put = submit(cluster, Command(put={"key": b"slow"}))
        await cluster.until(lambda: leader(cluster).applier.lags, 0.4)
        assert delay_s(cluster, renewal()) == 0
        await put

    run(scenario, size=1)


def test_a_waiting_renewal_joins_the_next_write_and_is_not_hurried_by_reads():
    async def scenario(cluster):
        await settle(cluster)
        group = leader(cluster)
        slot = group.machine.applied_slot

        renewed = submit(cluster, renewal())
        group.proposer.hurry()
        await cluster.sleep(DELAY_SHARE * TTL_S / 2)
        assert group.queued_writes == 1

        await submit(cluster, Command(put={"key": b"a"}))
        assert renewed.done()
        assert group.machine.applied_slot == slot + 1

    run(scenario, size=1)


def test_a_renewal_with_less_time_takes_the_waiting_ones_with_it():
    async def scenario(cluster):
        await settle(cluster)
        patient = submit(cluster, renewal())
        await cluster.sleep(0.001)
        urgent = submit(cluster, renewal(), timeout_s=0.5)
        await cluster.sleep(DELAY_SHARE * 0.5 + 0.001)
        assert leader(cluster).queued_writes == 0
        assert all(reply.renew.remaining_ms[0] for reply in await asyncio.gather(patient, urgent))

    run(scenario, size=1)


def test_the_sdk_marks_only_the_renewals_for_which_no_caller_waits():
    async def scenario(cluster):
        await cluster.sleep(TTL_S + 1)
        proposer = leader(cluster).proposer
        add = proposer.add
        delays_s = []

        def record(call, delay_s=0.0):
            if call.parsed.HasField("renew"):
                delays_s.append(delay_s)
            add(call, delay_s)

        proposer.add = record
        async with cluster.client().lease(TTL_S) as lease:
            await lease.renew()
            await cluster.sleep(TTL_S / 2)
        explicit_s, background_s = delays_s
        assert explicit_s == 0 < background_s

    run(scenario, size=1)


@pytest.mark.deep
def test_idle_holders_cause_one_entry_per_delay_and_none_for_deadlines_that_were_renewed():
    holders = 100
    ttl_s = 9.0

    async def scenario(cluster):
        leases = []
        for _ in range(holders):
            leases.append(cluster.client().lease(ttl_s))
            await leases[-1].grant()
            await cluster.sleep(ttl_s / 3 / holders)
        await cluster.sleep(ttl_s)

        slot = leader(cluster).machine.applied_slot
        await cluster.sleep(ttl_s)
        assert leader(cluster).machine.applied_slot - slot <= ttl_s / DELAY_MAX_S + 1
        assert not any(lease.lost for lease in leases)
        await asyncio.gather(*(lease.revoke() for lease in leases))

    run(scenario, size=1)
