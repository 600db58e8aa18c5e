"""Users who are granted a permission and then lose it, while they keep sending requests to every node.

The checker knows only what the `Access` service has reported to the operator. Its rules are:

U1  A node that has confirmed a revocation admits no further request under the revoked permission.
U2  Such a node sends no further event under that permission.
U3  A node admits no request and sends no event under a token that has expired by the node's clock. A node whose
    clock is far from another one may use any node's clock.
U4  A node that has confirmed a grant denies no request under it, until a revocation is sent or the token expires.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle
from math import inf
from random import Random
from typing import Any

from ostraka._protocol.tokens import ID_BYTES, hash_of
from ostraka.errors import OstrakaError, PermissionDenied, Unauthenticated
from ostraka.v1.access_pb2 import READ, WRITE, AccessGrant, ChangePolicyRequest, GetPolicyRequest, PolicyChange
from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka.v1.exchange_pb2 import Command, Error
from ostraka.v1.kv_pb2 import GetRequest
from ostraka.v1.watch_pb2 import WatchRequest
from ostraka_server.routing.peers.clock_offsets import DISTRUST_MS
from tests.simulation.faults import Fault
from tests.simulation.stack.checkers.deadlines import ends_the_run
from tests.simulation.stack.helpers.access_setup import (
    CHANGE_POLICY,
    GET_POLICY,
    ROOT,
    as_user,
    is_denial,
    new_user,
    token_of,
    turn_on,
)
from tests.simulation.stack.helpers.rpcs import EXCHANGE, Rpc, call
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.streams import Credentials
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.violation import Violation

KEY = b"key 001"
"""The key that all users read, write and watch."""
GRANTS = [AccessGrant(permission=permission, start=b"key", end=b"kez") for permission in (READ, WRITE)]
APPLICATION = "application"
"""The user of the SDK clients. Its permissions never change."""
CONCURRENT_USERS = 2
CHANGE_INTERVAL_S = 1.2
CRASH_CHANCE = 0.25
"""The chance that all nodes crash immediately after a change, if the plan has crashes."""

REVOCATIONS: dict[str, Callable[[str], PolicyChange]] = {
    "token removed": lambda name: PolicyChange(remove_token=hash_of(token_of(name))[:ID_BYTES]),
    "certificate removed": lambda name: PolicyChange(edit_user={"name": name, "remove_certificates": [name]}),
    "user removed": lambda name: PolicyChange(remove_user=name),
    "role removed": lambda name: PolicyChange(remove_role=name),
    "role taken from its user": lambda name: PolicyChange(edit_user={"name": name, "remove_roles": [name]}),
    "grant divided": lambda name: PolicyChange(
        revoke={
            "name": name,
            "grants": [{"permission": each, "start": KEY, "end": KEY + b"\0"} for each in (READ, WRITE)],
        }
    ),
}
EXPIRY = "token expired"


async def prepare(cluster: Cluster) -> None:
    """Turn access control on, with the user that `AccessLoad` needs."""
    await turn_on(cluster, *new_user(APPLICATION, GRANTS))


@dataclass(slots=True)
class Change:
    """A committed change of the policy."""

    version: int
    unconfirmed: list[Host]
    confirmed_at: dict[Host, float] = field(default_factory=dict)

    def confirm(self, version: int, except_nodes: Any, cluster: Cluster) -> None:
        """Record a response which says that all nodes but `except_nodes` enforce `version`."""
        for host in self.unconfirmed if version >= self.version else ():
            if host.name not in except_nodes and host in cluster.admitted:
                self.confirmed_at.setdefault(host, cluster.now)


@dataclass(slots=True)
class User:
    """A user whose permission is granted once and ends once."""

    name: str
    fate: str
    """A key of `REVOCATIONS`, or `EXPIRY`."""
    grant: Change
    wall_changes: dict[Host, int]
    """How often each host's wall clock had been set before the grant."""
    expires_unix_ms: int = 0
    """0 until the operator has read it."""
    is_being_revoked: bool = False
    revocation: Change | None = None

    @property
    def credentials(self) -> Credentials:
        return Credentials(certificate=(self.name,)) if self.fate == "certificate removed" else as_user(self.name)

    def has_expired(self, host: Host, cluster: Cluster) -> bool | None:
        """Return whether the token has expired by all clocks that the host may use, or None if that is uncertain."""
        if self.fate != EXPIRY:
            return False
        hosts = [*cluster.nodes, *cluster.retired]
        if all(abs(each.wall.unix_ms() - host.wall.unix_ms()) < DISTRUST_MS / 2 for each in hosts):
            hosts = [host]
        if not self.expires_unix_ms or any(self.wall_changes.get(each, 0) != each.wall.changes for each in hosts):
            return None
        times_ms = [each.wall.unix_ms() for each in hosts]
        return min(times_ms) > self.expires_unix_ms + 1 or (False if max(times_ms) < self.expires_unix_ms - 1 else None)

    def is_revoked(self, host: Host, now: float) -> bool:
        return self.revocation is not None and self.revocation.confirmed_at.get(host, inf) < now


class AccessLoad:
    """Runs from its creation until `finish`. It has the interface of `load.Load`."""

    def __init__(self, plan: StackPlan, cluster: Cluster) -> None:
        self._plan = plan
        self._cluster = cluster
        self._stopped = False
        self._users: list[User] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._rpcs: dict[tuple[str, Host, str], Rpc] = {}
        self._start(self._operate(plan.random("access operator")))
        for number in range(plan.clients):
            self.add_client(plan.random(f"client {number}"))

    # The application, which uses the SDK

    def add_client(self, random: Random) -> SimulatedClient:
        client = self._cluster.client(token=token_of(APPLICATION))
        client.process.start(self._write(client, random))
        return client

    def burst(self, client: SimulatedClient, calls: int, random: Random) -> None:
        for _ in range(calls):
            client.process.start(self.call(client, random))

    async def call(self, client: SimulatedClient, random: Random) -> bool:
        """Write a key, and return whether the write was acknowledged."""
        try:
            await client.put(random.choice((KEY, b"key %03d" % random.randrange(30))), "value", timeout=2.0)
        except (Unauthenticated, PermissionDenied) as error:
            self._fail("U4", f"a user whose permissions never change was denied: {error}")
        except OstrakaError:
            return False
        return True

    async def _write(self, client: SimulatedClient, random: Random) -> None:
        while not self._stopped:
            await client.process.clock.sleep(random.expovariate(self._plan.operations_per_s / self._plan.clients))
            self.burst(client, 1, random)

    def stop(self) -> None:
        self._stopped = True

    async def finish(self) -> None:
        """End the operator and the users, who would otherwise keep requests in flight."""
        for each in (*self._tasks, *self._rpcs.values()):
            each.cancel()
        await asyncio.wait(self._tasks)

    def check(self) -> None:
        """Do nothing, because each response is checked when it is sent."""

    # The operator

    async def _operate(self, random: Random) -> None:
        cluster = self._cluster
        fates = [*REVOCATIONS, EXPIRY, EXPIRY]
        random.shuffle(fates)
        for number, fate in enumerate(cycle(fates)):
            name = f"user{number}"
            ttl_ms = random.randint(1000, 2500) if fate == EXPIRY else 0
            wall_changes = {host: host.wall.changes for host in cluster.nodes}
            user = User(name, fate, await self._change(random, new_user(name, GRANTS, ttl_ms)), wall_changes)
            self._users = [*self._users[1 - CONCURRENT_USERS :], user]
            self._start(self._use(user, Random(random.random())))
            await self._read_policy(random)
            await cluster.sleep(random.uniform(0.3, 1.7) * CHANGE_INTERVAL_S)
            if fate != EXPIRY:
                user.is_being_revoked = True
                user.revocation = await self._change(random, [REVOCATIONS[fate](name)])
                if random.random() < CRASH_CHANCE:
                    self._crash()
            cluster.trace.count(fate)

    async def _change(self, random: Random, changes: list[PolicyChange]) -> Change:
        """Apply changes. They are conditional on the version, so that a delayed attempt cannot undo later changes."""
        while True:
            request = ChangePolicyRequest(changes=changes, if_version=await self._read_policy(random))
            admitted = self._cluster.admitted
            if (response := await self._request(random, CHANGE_POLICY, request)) is not None:
                change = Change(response.version, admitted)
                change.confirm(response.version, response.unconfirmed_nodes, self._cluster)
                self._cluster.trace.count("change with unconfirmed nodes", bool(response.unconfirmed_nodes))
                return change

    async def _read_policy(self, random: Random) -> int:
        """Learn of further confirmations and of the times of expiry, and return the access version."""
        while (policy := await self._request(random, GET_POLICY, GetPolicyRequest())) is None:
            pass
        expiries = {each.name: token.expires_unix_ms for each in policy.users for token in each.tokens}
        for user in self._users:
            user.expires_unix_ms = user.expires_unix_ms or expiries.get(user.name, 0)
            for change in filter(None, (user.grant, user.revocation)):
                change.confirm(policy.version, policy.unconfirmed_nodes, self._cluster)
        version: int = policy.version
        return version

    async def _request(self, random: Random, path: str, request: Any) -> Any:
        """Return the response of any node to the admin, or None after a pause if there is none."""
        hosts = [host for host in self._cluster.alive if not host.process.paused]
        response = await call(random.choice(hosts), path, request, ROOT, timeout_s=3.0) if hosts else Error()
        if is_denial(response):
            self._fail("U4", f"the admin was denied: {response.message}")
        if isinstance(response, Error):
            await self._cluster.sleep(0.1)
            return None
        return response

    def _crash(self) -> None:
        """Cut the power of all nodes, so that each must enforce the change without the system group's leader."""
        cluster = self._cluster
        is_planned = bool({Fault.CRASH, Fault.CRASH_ALL} & self._plan.faults) and cluster.now < self._plan.duration_s
        if is_planned and not cluster.watch.distrusted and not cluster.watch.maybe_lossy:
            cluster.trace.count("crash after a revocation")
            for host in cluster.alive:
                host.kill(power_loss=True)

    # The users

    async def _use(self, user: User, random: Random) -> None:
        """Keep a user's requests, long poll and watch running at every node, until newer users replace the user."""
        running: dict[tuple[Host, Any], asyncio.Task[None]] = {}
        while user in self._users:
            for host in self._cluster.alive:
                for activity in (self._send_requests, self._poll, self._watch):
                    if (host, activity) not in running or running[host, activity].done():
                        running[host, activity] = self._start(activity(user, host, random))
            await self._cluster.sleep(random.uniform(0.2, 0.5))
        for task in running.values():
            task.cancel()
        for key in [key for key in self._rpcs if key[0] == user.name]:
            self._rpcs.pop(key).cancel()

    def _open(self, user: User, host: Host, purpose: str, path: str = EXCHANGE) -> Rpc:
        """Start an RPC in place of the previous one with this purpose."""
        if (previous := self._rpcs.get((user.name, host, purpose))) is not None:
            previous.cancel()
        rpc = self._rpcs[user.name, host, purpose] = Rpc(host, path, user.credentials)
        return rpc

    async def _send_requests(self, user: User, host: Host, random: Random) -> None:
        """Send requests on one stream, which outlasts the revocation, and some as unary RPCs."""
        if (life := host.life) is None:
            return
        stream, get = self._open(user, host, "requests"), GetRequest(key=KEY, strength=SERIALIZABLE)
        while host.life is life and not stream.has_ended:
            judge, choice = self._begin(user, host), random.random()
            if choice < 0.2:
                judge(await call(host, "/ostraka.v1.KV/Get", get, user.credentials, timeout_s=0.5))
            else:
                reply = await stream.execute(Command(put={"key": KEY}) if choice < 0.3 else Command(get=get), 500)
                judge(reply.error if reply.HasField("error") else reply)
            await self._cluster.sleep(random.uniform(0.1, 0.6))

    async def _poll(self, user: User, host: Host, random: Random) -> None:
        """Follow the key with long polls, as the SDK does, until one fails."""
        if host.life is None:
            return
        stream = self._open(user, host, "poll")
        stream.on_response = lambda frame: self._sent(user, host, [e for r in frame.replies for e in r.changes.events])
        reply = await stream.execute(Command(get={"key": KEY, "strength": SERIALIZABLE}))
        after = reply.get.header.revision
        while not reply.HasField("error"):
            reply = await stream.execute(Command(changes={"key": KEY, "after": after}), 5000)
            after = max([after, *(event.kv.mod_revision for event in reply.changes.events)])
            if not reply.changes.events:
                return

    async def _watch(self, user: User, host: Host, random: Random) -> None:
        if host.life is None:
            return
        judge, watch = self._begin(user, host), self._open(user, host, "watch", "/ostraka.v1.Watch/Watch")
        watch.on_response = lambda response: self._sent(user, host, response.events)
        watch.send(WatchRequest(key=KEY))
        while not isinstance(response := await watch.receive(), Error):
            pass
        judge(response)

    # The checker

    def _begin(self, user: User, host: Host) -> Callable[[Any], None]:
        """Note what is known when a request is sent, and return the function that judges its result."""
        is_granted, is_revoked = host in user.grant.confirmed_at, user.is_revoked(host, inf)
        return partial(self._judge, user, host, is_granted, is_revoked, user.has_expired(host, self._cluster))

    def _judge(
        self, user: User, host: Host, was_granted: bool, was_revoked: bool, had_expired: bool | None, result: Any
    ) -> None:
        trace = self._cluster.trace
        if is_denial(result):
            if was_granted and not user.is_being_revoked and user.has_expired(host, self._cluster) is False:
                self._fail("U4", f"{host.label} has confirmed the grant to {user.name}, but says: {result.message}")
            trace.count("denied after a revocation", was_revoked)
            trace.count("denied after an expiry", bool(had_expired))
        elif not isinstance(result, Error):
            if was_revoked:
                self._fail("U1", f"{host.label} admitted a request of {user.name} after it confirmed: {user.fate}")
            if had_expired and user.has_expired(host, self._cluster):
                self._fail("U3", f"{host.label} admitted a request of {user.name} after its token expired")
            trace.count("admitted")

    def _sent(self, user: User, host: Host, events: Any) -> None:
        if events and user.is_revoked(host, self._cluster.now):
            self._fail("U2", f"{host.label} sent an event to {user.name} after it confirmed: {user.fate}")
        if events and user.has_expired(host, self._cluster):
            self._fail("U3", f"{host.label} sent an event to {user.name} after its token expired")
        self._cluster.trace.count("event sent", len(events))

    def _fail(self, rule: str, what: str) -> None:
        with ends_the_run():
            raise Violation(rule, f"at {self._cluster.now:.3f}: {what}")

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        task.add_done_callback(self._ended)
        self._tasks.append(task)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        if not task.cancelled():
            task.result()
