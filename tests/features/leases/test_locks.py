"""The SDK's leases and locks while nodes and clients fail. `test_lock_api.py` tests them without faults."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from ostraka.errors import ClientClosed, Fenced, LockNotOwnedError, OstrakaError
from ostraka_server.base.config import Store
from ostraka_server.replica.shard.waits.lock_waits import ABSENT_S
from ostraka_server.rules.machine import Machine
from tests.simulation.stack.injectors.leaderless import without_a_leader
from tests.simulation.stack.simulator.cluster import run
from tests.tiers import quick_and_deep

pytestmark = pytest.mark.simulation

TTL = 2.0
ELECTION = 2.0
"""The longest duration of a leader change, in seconds."""


@pytest.mark.deep
def test_a_closing_client_leaves_the_queues_before_it_releases_its_locks():
    async def scenario(cluster):
        leaving, next_one = cluster.client(), cluster.client()
        await leaving.lock("door").acquire()
        waiting = asyncio.create_task(leaving.lock("door").acquire())
        await cluster.until(lambda: _waiters(cluster) == 1, 5)
        held = leaving.lock("gate")
        await held.acquire()
        await leaving.close()
        assert not held
        with pytest.raises(ClientClosed):
            await waiting
        began = cluster.now
        await next_one.lock("door").acquire()
        assert cluster.now - began < 0.5

    run(scenario)


@pytest.mark.deep
def test_a_lock_that_is_granted_to_a_dead_waiter_is_soon_free():
    async def scenario(cluster):
        holder, dead, last = (cluster.client().lock("door", timeout=60) for _ in range(3))
        await holder.acquire()
        cluster.clients[1].process.start(dead.acquire())
        await cluster.until(lambda: _waiters(cluster) == 1, 5)
        await cluster.sleep(0.2)
        cluster.clients[1].process.kill()
        cluster.wires.break_connections(cluster.clients[1].process)
        await holder.release()
        began = cluster.now
        await last.acquire()
        assert cluster.now - began < 2 * ABSENT_S

    run(scenario)


@pytest.mark.deep
def test_waiters_are_served_in_order_through_three_leader_kills():
    async def scenario(cluster):
        holder = cluster.client().lock("door", timeout=10)
        await holder.acquire()
        served, waiting = [], []

        async def wait(number):
            async with cluster.client().lock("door", timeout=10):
                served.append(number)

        for number in range(6):
            waiting.append(asyncio.create_task(wait(number)))
            await cluster.until(lambda n=number: _waiters(cluster) == n + 1, 5)
        for _ in range(3):
            victim = cluster.must_lead
            victim.kill()
            await cluster.until(lambda v=victim: cluster.leader not in (None, v), 10)
            victim.start()
            await cluster.until_serves(victim)
            await cluster.sleep(0.5)
        assert served == []
        await holder.release()
        await asyncio.gather(*waiting)
        assert served == list(range(6))

    run(scenario)


def _waiters(cluster):
    return cluster.must_lead.up.group.machine.lessor.locks.waiting


@pytest.mark.scaled
@pytest.mark.parametrize("how", ["cancelled", "killed", "killed with the leader"])
def test_a_cancelled_or_killed_waiter_is_removed_from_the_queue(how):
    async def scenario(cluster):
        holder, gone, last = (cluster.client().lock("door", timeout=3) for _ in range(3))
        await holder.acquire()
        waiting = cluster.clients[1].process.start(gone.acquire())
        await cluster.until(lambda: _waiters(cluster) == 1, 5)
        after = asyncio.create_task(last.acquire())
        await cluster.until(lambda: _waiters(cluster) == 2, 5)
        if how == "cancelled":
            waiting.cancel()
        else:
            cluster.clients[1].process.kill()
            cluster.wires.break_connections(cluster.clients[1].process)
        if how == "killed with the leader":
            cluster.must_lead.kill()
            await cluster.until(lambda: cluster.leader is not None, 10)
        await cluster.until(lambda: cluster.leader is not None and _waiters(cluster) == 1, 8)
        await holder.release()
        assert await after

    run(scenario)


@pytest.mark.deep
def test_fenced_writes_fail_after_the_holder_was_paused_beyond_its_ttl():
    async def scenario(cluster):
        client, lost_locks = cluster.client(), []
        lock = client.lock("door", timeout=TTL, thread_local=False, on_lost=lost_locks.append)
        await client.process.start(lock.acquire())
        client.process.pause()
        async with cluster.client().lock("door") as theirs:
            await cluster.clients[-1].put("k", "theirs", fence=theirs)
            client.process.resume()
            fence = ("door", lock.token)
            with pytest.raises(Fenced):
                await client.process.start(client.put("k", "mine", fence=fence))
            await cluster.until(lambda: lost_locks == [lock], 5)
        assert (await client.get("k")).value == b"theirs"

    run(scenario)


@pytest.mark.deep
def test_only_fencing_prevents_lost_updates_to_a_set_if_writers_are_paused():
    """Jepsen's lock-set test: read a set, add an element and write it back, under a lock.

    Without fencing it loses acknowledged elements, as it does with any lock that can expire.
    """
    assert not any(_lost_elements(seed, fenced=True) for seed in range(2))
    assert any(_lost_elements(seed, fenced=False) for seed in range(20))


def _lost_elements(seed, *, fenced):
    """Return the acknowledged elements that are missing at the end."""
    random, acknowledged, found = Random(seed), set(), set()

    async def add(client, element):
        async with client.lock("set", timeout=0.5, raise_on_release_error=False):
            before = await client.get("set")
            await client.process.clock.sleep(0.05)
            elements = {*(before.value.decode().split() if before else ()), element}
            await client.put("set", " ".join(sorted(elements)), fence=None if fenced else False)
            acknowledged.add(element)

    async def live(client, number):
        for element in range(12):
            with suppress(OstrakaError):
                await add(client, f"{number}/{element}")

    async def scenario(cluster):
        clients = [cluster.client() for _ in range(4)]
        tasks = [client.process.start(live(client, number)) for number, client in enumerate(clients)]
        while not all(each.done() for each in tasks):
            stopped = random.choice(clients).process
            stopped.pause()
            await cluster.sleep(random.uniform(0.5, 1.5))
            stopped.resume()
            await cluster.sleep(0.2)
        found.update((await cluster.client().get("set")).value.decode().split())

    run(scenario, seed=seed)
    return acknowledged - found


async def _churn(cluster, random):
    """Kill, partition or pause the leader repeatedly."""
    for _ in range(15):
        await cluster.sleep(TTL / 2)
        leader = cluster.leader
        if leader is None:
            continue
        strike = random.choice(("kill", "cut", "pause"))
        if strike == "kill":
            leader.kill()
            await cluster.sleep(random.uniform(0, 1))
            leader.start()
        elif strike == "cut":
            cluster.cut_off([leader], random.uniform(0.5, 2), clients_too=random.random() < 0.5)
        else:
            leader.process.pause()
            await cluster.sleep(random.uniform(0.1, 1.5))
            leader.process.resume()


@pytest.mark.deep
@pytest.mark.parametrize("seed", quick_and_deep([0], [1, 2, 3]))
def test_two_clients_never_consider_the_same_lock_held(seed):
    """The leader is killed, partitioned or paused at intervals of half the lock's TTL."""

    async def scenario(cluster):
        random, holders, tokens, waits = Random(seed), [], [], []
        stopped = False

        async def live(client):
            lock = client.lock("door", timeout=TTL, raise_on_release_error=False)
            while not stopped:
                began = cluster.now
                try:
                    await lock.acquire()
                except OstrakaError:
                    continue
                waits.append(cluster.now - began)
                tokens.append(lock.token)
                holders.append(lock)
                for _ in range(random.randrange(8)):
                    await client.process.clock.sleep(random.uniform(0.0, TTL / 4))
                    held = [
                        each
                        for each in holders
                        if each._ownership.by_owner
                        and each._ownership.is_valid(next(iter(each._ownership.by_owner.values())))
                    ]
                    assert len(held) <= 1, "two clients consider the lock held"
                holders.remove(lock)
                if random.random() < 0.2:  # Abandon the lock, as a killed client would.
                    lock._forget(*lock._ownership.by_owner.values())
                    continue
                try:
                    await lock.release()
                except OstrakaError:
                    continue

        clients = [cluster.client() for _ in range(4)]
        tasks = [client.process.start(live(client)) for client in clients]
        await _churn(cluster, random)
        stopped = True
        await cluster.until(lambda: all(each.done() for each in tasks), 40)
        assert len(tokens) > 5
        assert tokens == sorted(set(tokens)), "tokens must increase"
        await cluster.until(lambda: cluster.leader is not None, 10)
        await cluster.sleep(TTL + ELECTION)
        assert not (await cluster.client().lock("door").locked())
        await cluster.until_caught_up()

    run(scenario, seed=seed, store=Store(flush_interval_ms=500))


@pytest.mark.deep
def test_leases_and_locks_survive_a_restart_of_all_nodes(monkeypatch):
    digests, apply = {}, Machine.apply

    def record_digest_and_apply(machine, *arguments):
        digests[machine, machine.applied_slot] = machine.digest
        return apply(machine, *arguments)

    async def scenario(cluster):
        client = cluster.client()
        lock = client.lock("door", timeout=8, renew=False)
        await lock.acquire()
        await client.put("k", "1", ttl=8)
        await cluster.until_caught_up()
        await cluster.sleep(1)
        machine = cluster.must_lead.up.group.machine
        slot, digest = machine.applied_slot, machine.digest
        for node in cluster.nodes:
            node.kill(power_loss=True)
        monkeypatch.setattr(Machine, "apply", record_digest_and_apply)
        for node in cluster.nodes:
            node.start()
        await cluster.until(lambda: cluster.leader is not None, 10)
        await cluster.until(lambda: all(node.up.group.machine.applied_slot > slot for node in cluster.nodes), 2)
        assert {digests[node.up.group.machine, slot] for node in cluster.nodes} == {digest}
        assert (await lock.info()).holder.token == lock.token
        assert await client.get("k")
        await cluster.sleep(12)
        assert not await lock.locked()
        assert await client.get("k") is None

    run(scenario, store=Store(flush_interval_ms=200))


@pytest.mark.deep
def test_a_lock_that_was_reported_lost_cannot_be_extended():
    async def scenario(cluster):
        lost = []
        lock = cluster.client().lock("door", on_lost=lost.append)
        await lock.acquire()
        with without_a_leader(1):  # The shard's time stands still, so it keeps the lock.
            await cluster.until(lambda: lost, 15)
        await cluster.sleep(3)
        assert await lock.owned()
        with pytest.raises(LockNotOwnedError):
            await lock.extend(60)
        with pytest.raises(LockNotOwnedError):
            await lock.reacquire()
        assert (await lock.info()).holder.remaining_ms < 10_000

    run(scenario)
