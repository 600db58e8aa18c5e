"""A cluster of real processes, into which a test can inject faults.

Rule 1: There are no fixed sleeps. Every wait has a condition, a deadline and a message that names the condition.

Rule 2: No process outlives its test. The `Launcher` kills the nodes when the process that started them exits.

Rule 3: Any exception that is raised while a cluster runs gets the end of each node's log as a note.

Rule 4: A test fails if one of its nodes has logged a traceback, unless it has set `Member.may_log_tracebacks`.
"""

import asyncio
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from time import perf_counter
from typing import Any

import pytest

from ostraka._protocol.health.reports import INIT_COMMAND
from ostraka.aio import Client
from ostraka.errors import ConnectionLost, DeadlineExceeded, OstrakaError
from ostraka.testing._devcluster.launcher import Launcher
from ostraka.testing._devcluster.plan import Node, node_toml, plan_on, port_offsets
from ostraka.testing._devcluster.ports import HOST, reserved
from ostraka.v1.cluster_pb2 import ReplicaStatus, StatusResponse
from tests import tiers
from tests.e2e.member import Member, Wrapper

CLUSTER = "e2e"
GROUP = SHARD = 1
"""The data group and its shard."""
READY_SECONDS_MAX = 30.0
POLL_SECONDS = 0.05
POLL_SECONDS_MAX = 0.2
"""A wait backs off to this interval, because its requests compete for the CPU with the work that it waits for."""


def tool(name: str) -> str:
    """Return the path of a program that a test needs. Without it, the test is skipped, which fails in CI."""
    tiers.require_long_tier(name)
    in_venv = Path(sys.executable).with_name(name)
    found = str(in_venv) if in_venv.exists() else shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed: run `make tools`")
    return found


async def until(holds: Callable[[], Awaitable[bool]], what: str, seconds: float = READY_SECONDS_MAX) -> None:
    """Wait until `holds()` is true. Raises an AssertionError that names `what` if the timeout expires."""
    deadline = perf_counter() + seconds
    pause_s = POLL_SECONDS
    while not await holds():
        assert perf_counter() < deadline, f"not within {seconds:.0f} s: {what}"
        await asyncio.sleep(pause_s)
        pause_s = min(1.5 * pause_s, POLL_SECONDS_MAX)


async def form_if_new(client: Client, endpoints: Sequence[str]) -> None:
    """Make one attempt of `ostraka init`, if the nodes at all `endpoints` wait for it."""
    with suppress(OstrakaError):
        for endpoint in endpoints:
            status = await client.status(endpoint, timeout=1.0)
            if not any(INIT_COMMAND in reason for reason in status.unready_reasons):
                return
        await client.init_cluster(timeout=5.0)


async def connection_error(client: Client) -> str:
    """Return the message of the ConnectionLost error with which a client's requests fail.

    The client reports it when the timeout expires. If no connection attempt has ended by then, try a longer timeout.
    """
    for timeout_s in (1.0, 4.0, 16.0):
        with pytest.raises((ConnectionLost, DeadlineExceeded)) as raised:
            await client.get("key", timeout=timeout_s)
        if isinstance(raised.value, ConnectionLost):
            return str(raised.value)
    raise raised.value


class Cluster:
    """The nodes of one cluster. Create it with `running`, or with `configured` if the test starts the nodes."""

    def __init__(
        self, directory: Path, size: int, wrapper: Wrapper, settings: str, certs: Path | None, etcd: bool
    ) -> None:
        self.directory = directory
        self.members: dict[str, Member] = {}
        self.former: list[Member] = []
        """The nodes that are no longer expected to serve. They may still be running."""
        self.ca = None if certs is None else certs / "ca.crt"
        self._wrapper = wrapper
        self._settings = settings
        self._certs = certs
        self._etcd = etcd
        self._has_been_ready = False
        self._launcher = Launcher()
        self._reserved_ports = ExitStack()

        names = [f"n{number}" for number in range(1, size + 1)]
        nodes = self._plan(names) if names else []
        for node in nodes:
            self._configure(node, node_toml(node, nodes, CLUSTER))

    @property
    def endpoints(self) -> list[str]:
        """The client address of each node."""
        return [member.endpoint for member in self]

    def join(self, name: str, through: Member) -> Member:
        """Start a node with new ports, and with the address of `through` as its `join` setting.

        The node uses the data directory of that name, which is empty unless `retire` has left one.
        """
        member = self.prepare_join(name, through)
        member.start()
        return member

    def prepare_join(self, name: str, through: Member | None) -> Member:
        """Configure a node as `join` does, without starting it. Without `through`, it has only its own address."""
        (node,) = self._plan([name])
        contact = through.node if through else node
        address = f"{HOST}:{contact.replica_port}"
        return self._configure(node, f'join = ["{address}"]\n{node_toml(node, (), CLUSTER)}')

    def retire(self, name: str) -> Member:
        """Stop counting a node as part of the cluster, and return it. Its process and files are left alone."""
        self.former.append(self.members.pop(name))
        return self.former[-1]

    def close(self) -> None:
        """Kill all nodes, including the former ones, and release their ports."""
        with self._reserved_ports:
            self._launcher.close()

    def _plan(self, names: Sequence[str]) -> list[Node]:
        """Plan nodes on new, ascending ports, which stay reserved until the cluster is closed."""
        ports_per_node = len(port_offsets(etcd=self._etcd))
        ports = self._reserved_ports.enter_context(reserved(ports_per_node * len(names)))
        return plan_on(names, self.directory, sorted(ports), self._certs)

    def _configure(self, node: Node, text: str) -> Member:
        assert node.name not in self.members, f"the cluster already has a node named {node.name}"
        node.directory.mkdir(parents=True, exist_ok=True)
        node.config_file.write_text(f"{text}\n{self._settings}")
        self.members[node.name] = Member(node, self._wrapper, self._launcher)
        return self.members[node.name]

    def __getitem__(self, name: str) -> Member:
        return self.members[name]

    def __iter__(self) -> Iterator[Member]:
        return iter(self.members.values())

    def start(self) -> None:
        """Start every node."""
        for member in self:
            member.start()

    def form(self) -> None:
        """Start every node of a new cluster, and wait until it is ready."""

        async def until_ready() -> None:
            async with self.client() as client:
                await self.until_ready(client)

        self.start()
        asyncio.run(until_ready())

    def kill(self) -> None:
        """Send SIGKILL to all nodes before waiting for any, so that no node sees another one die."""
        for member in self:
            member.signal(signal.SIGKILL)
        for member in self:
            member.wait()

    def terminate(self) -> dict[str, int]:
        """Send SIGTERM to all nodes, and return their exit codes."""
        for member in self:
            member.signal(signal.SIGTERM)
        return {member.name: member.wait() for member in self}

    def has_truncated(self, slot: int) -> bool:
        """Return whether every running node has truncated the log of the data group beyond `slot`."""
        running = (member for member in self if member.is_running)
        return all(member.metric("ostraka_log_base_slot", f'group="{GROUP}"') > slot for member in running)

    def client(self, *, timeout: float = 5.0, **options: Any) -> Client:
        """An SDK client that knows all nodes."""
        return Client(self.endpoints, timeout=timeout, ca=self.ca, **options)

    async def until_ready(self, client: Client, seconds: float = READY_SECONDS_MAX) -> None:
        """Wait until every node is ready and all agree on the leader. Raises AssertionError on an exit or timeout.

        The first call also forms the cluster, if its nodes wait for that.
        """

        async def agreed() -> bool:
            for member in self:
                assert not member.has_exited, f"{member.name} ended with exit code {member.wait()}"
            if not self._has_been_ready:
                await form_if_new(client, self.endpoints)
            leaders = {await self._leader_seen_by(member, client) for member in self}
            return len(leaders) == 1 and None not in leaders

        await until(agreed, "all nodes ready, with one leader", seconds)
        self._has_been_ready = True

    async def leader(self, client: Client) -> Member:
        """Return the node that reports itself as leader of the data group. Raises AssertionError on a timeout."""
        leading: list[Member] = []

        async def found() -> bool:
            leading[:] = [member for member in self if await self._leader_seen_by(member, client) == member.name]
            return len(leading) == 1

        await until(found, "one leader")
        return leading[0]

    async def follower(self, client: Client) -> Member:
        """A node that does not lead the data group."""
        leader = await self.leader(client)
        return next(member for member in self if member is not leader)

    async def _leader_seen_by(self, member: Member, client: Client) -> str | None:
        """Return the leader according to one node, or None if that node is not ready or is unreachable."""
        try:
            status = await client.status(member.endpoint, timeout=1.0)
        except OstrakaError:
            return None
        if not status.ready:
            return None
        return data_replica(status).leader_node or None


def data_replica(status: StatusResponse) -> ReplicaStatus:
    """Return the status of the data group's replica on a node that is ready."""
    return next(replica for replica in status.replicas if replica.group == GROUP)


@contextmanager
def configured(
    directory: Path,
    *,
    size: int = 3,
    wrapper: Wrapper = lambda node: (),
    settings: str = "",
    certs: Path | None = None,
    etcd: bool = False,
) -> Iterator[Cluster]:
    """Configure a cluster in an empty directory, without starting it. Any running node is killed afterwards.

    `settings` is TOML that is appended to each node's configuration. If `certs` names a directory from `ostraka certs`,
    that configuration ends in the section [tls]. With `etcd`, the nodes also listen on the ports of etcd's API.
    """
    cluster = Cluster(directory, size, wrapper, settings, certs, etcd)
    try:
        yield cluster
        for member in (*cluster.former, *cluster):
            member.check_log()
    except BaseException as error:
        for member in (*cluster.former, *cluster):
            error.add_note(member.log_tail())
        raise
    finally:
        cluster.close()


@asynccontextmanager
async def running(
    directory: Path, *, size: int = 3, wrapper: Wrapper = lambda node: (), settings: str = ""
) -> AsyncIterator[Cluster]:
    """Start a cluster in an empty directory, and yield it once it is ready. Its nodes are killed afterwards."""
    with configured(directory, size=size, wrapper=wrapper, settings=settings) as cluster:
        cluster.start()
        async with cluster.client() as client:
            await cluster.until_ready(client)
        yield cluster
