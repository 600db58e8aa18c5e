"""Clients that do nothing but lock, write under their locks, and release them; and what has to hold of that.

L1   Two clients never believe at the same time to hold one lock.
L2   Tokens rise with every holder.
L3   After a fenced write with one token, none with a lower one takes effect.

The first two are not judged where the plan bends clocks: a client whose clock runs slow believes for too long. That is
what fences are for.
"""

import asyncio
from collections import defaultdict

from ostraka.errors import NotUpgraded, OstrakaError
from tests.simulation.faults import Fault
from tests.simulation.violation import Violation

TTLS_S = 0.5, 3.0, 6.0
TIMEOUTS_S = 1.0, 5.0
BENT = frozenset({Fault.DRIFT, Fault.STROBE, Fault.JUMP, Fault.SUSPEND})


class LockLoad:
    """As `Load`, which the injectors know."""

    extra_clients = 3
    """These are added to the plan's clients, so that locks are contended."""

    def __init__(self, plan, cluster):
        self._plan, self._cluster = plan, cluster
        self._stopped = False
        self._guarded = {f"lock {number}": f"under lock {number}" for number in range(1 + plan.keys // 20)}
        """The locks, and the key that is written under each."""
        self._true_clocks = not BENT & {injection.fault for injection in plan.injections}
        self._believed = defaultdict(list)
        """Of each lock, the objects of those who had it last."""
        self._granted = defaultdict(int)
        self._written = defaultdict(int)
        """The highest token, of each lock, with which one was acquired, and with which a write was acknowledged."""
        for number in range(plan.clients + self.extra_clients):
            self.hire(plan.random(f"client {number}"))

    def hire(self, random):
        """Another client process, that asks for its share of the load."""
        client = self._cluster.client()
        client.process.start(self._live(client, random))
        return client

    def stop(self):
        """Nobody begins anything new."""
        self._stopped = True

    def burst(self, client, calls, random):
        """So many at once."""
        for _ in range(calls // 10):
            client.process.start(self.call(client, random))

    async def _live(self, client, random):
        while not self._stopped:
            await client.process.clock.sleep(random.expovariate(3))
            await self._use(client, random, writes=random.randrange(4))

    async def call(self, client, random):
        """Acquire a lock, write under it, release it; whether that was answered."""
        return await self._use(client, random, writes=0)

    async def _use(self, client, random, writes):
        name, ttl, patience = random.choice(list(self._guarded)), random.choice(TTLS_S), random.choice(TIMEOUTS_S)
        renew = random.random() < 0.6  # else its later writes come when another one may have the lock
        lock = client.lock(name, ttl, blocking_timeout=patience, renew=renew, raise_on_release_error=False)
        try:
            if not await lock.acquire():
                self._cluster.trace.count("lock not free")
                return True
            self._acquired(name, lock)
            await self._write(client, name, lock, random)
            for _ in range(writes):
                await client.process.clock.sleep(random.uniform(0, ttl))
                if self._stopped:
                    break
                await self._write(client, name, lock, random)
            await lock.release()
        except OstrakaError as error:
            self._cluster.trace.count(f"lock {type(error).__name__}")
            return isinstance(error, NotUpgraded)  # that is an answer, too
        self._cluster.trace.count("lock released")
        return True

    def _acquired(self, name, lock):
        if lock.token <= self._granted[name] and self._true_clocks:
            self._violated("L2", f"{name}: token {lock.token} after {self._granted[name]}")
        self._granted[name] = max(lock.token, self._granted[name])
        self._believed[name] = [each for each in self._believed[name] if each]
        if self._believed[name] and self._true_clocks:
            self._violated("L1", f"{name}: held by two")
        self._believed[name].append(_Belief(lock))

    async def _write(self, client, name, lock, random):
        before, token = self._written[name], lock.token
        await client.put(self._guarded[name], str(token), fence=(name, token), timeout=random.choice(TIMEOUTS_S))
        if token < before:
            self._violated("L3", f"{name}: a write with token {token} took effect after one with {before}")
        self._written[name] = max(token, self._written[name])
        self._cluster.trace.count("fenced write")

    def _violated(self, rule, detail):
        """End the run: nobody waits for this client."""
        asyncio.get_running_loop().fail(Violation(rule, f"at {self._cluster.now:.3f}: {detail}"))

    def check(self):
        """What was seen was judged at once."""


class _Belief:
    """What a client believes, looked at from outside of its process."""

    def __init__(self, lock):
        (self._hold,) = lock._holds.values()
        self._lock = lock

    def __bool__(self):
        return self._hold in self._lock._holds.values() and self._lock._is_valid(self._hold)
