"""Every RPC, command and option is denied without its permission, and allowed with exactly that permission.

The RPCs come from a real node's gRPC servers, and the commands and fields from the descriptors. A new one fails these
tests until it is in the permission table, in `request_fields.py` and, if it affects permissions, in `request_cases.py`.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
import pytest
from google.protobuf import text_format
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message

from ostraka.v1 import access_pb2 as access
from ostraka.v1.common_pb2 import INVALID, PERMISSION_DENIED, UNAUTHENTICATED
from ostraka.v1.exchange_pb2 import Command, Error, ExchangeResponse
from ostraka_server.api.admin.methods import AUDIENCES
from ostraka_server.api.grpc.handlers import Handlers
from ostraka_server.api.grpc.interceptor import Interceptor
from ostraka_server.node.endpoints import MachinePorts
from ostraka_server.services.access import permissions
from tests.rigs.grpc_loop import run_with_grpc
from tests.rigs.node.listening import guarded_node, real_node
from tests.server.services.access import request_cases as cases
from tests.server.services.access.request_cases import EVERYTHING_BUT_ADMIN, Grant, Probe, lacking, messages_in
from tests.server.services.access.request_fields import FIELDS, NEUTRAL, NODES, PUBLIC
from tests.simulation.stack.helpers.access_setup import (
    ROOT,
    as_user,
    change,
    is_denial,
    new_user,
    turn_on,
)
from tests.simulation.stack.helpers.rpcs import EXCHANGE, call, is_etcd, method_at
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.streams import Credentials, RpcContext

pytestmark = pytest.mark.simulation

USERS_PER_CHANGE = 20
REAL_WAIT_S = 60.0


@pytest.fixture(scope="module")
def registered(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The paths of the RPCs that a real node registers on all of its gRPC ports."""
    paths, add = set[str](), Interceptor.register

    def record(interceptor: Interceptor, handlers: Handlers) -> None:
        paths.update(handlers)
        add(interceptor, handlers)

    async def open_ports() -> None:
        node = real_node(tmp_path_factory.mktemp("node"))
        node.stop()
        await node.run(MachinePorts(node))

    with patch.object(Interceptor, "register", record):
        asyncio.run(open_ports())
    return sorted(paths)


@pytest.fixture(scope="module")
def guarded(registered: list[str]) -> list[str]:
    """The native RPCs that need credentials. `test_every_etcd_request.py` covers those of etcd's API."""
    return [path for path in registered if path not in PUBLIC and not is_etcd(path)]


# The tables are complete


def fields_in(messages: Iterable[Descriptor]) -> set[str]:
    """Return the full names of the fields that a client can set in these messages, at any depth."""
    found, waiting = set[str](), list(messages)
    while waiting:
        for field in waiting.pop().fields:
            if field.full_name not in found and field.message_type and FIELDS.get(field.full_name) is not NODES:
                waiting.append(field.message_type)
            found.add(field.full_name)
    return found


def test_the_permission_table_lists_exactly_the_registered_rpcs(registered: list[str]) -> None:
    assert set(AUDIENCES) == set(registered)
    assert {path for path, audience in AUDIENCES.items() if audience is permissions.Audience.ANYONE} == PUBLIC


def test_the_permission_table_lists_exactly_the_kinds_of_command() -> None:
    assert set(permissions.COMMANDS) == {field.name for field in Command.DESCRIPTOR.oneofs_by_name["request"].fields}


def test_every_request_field_is_reviewed(guarded: list[str]) -> None:
    assert fields_in(method_at(path).input_type for path in guarded) == set(FIELDS)


@pytest.mark.deep
def test_the_probes_use_every_rpc_and_every_field(guarded: list[str]) -> None:
    def used(probes: Iterable[Probe]) -> set[str]:
        messages = (message for probe in probes for message in messages_in(probe.request))
        return {field.full_name for message in messages for field, _ in message.ListFields()}

    by_cases = used((*cases.probes(guarded), *cases.nested_probes(guarded)))
    by_options = used(cases.option_probes(guarded))
    unused = {name: effect for name, effect in FIELDS.items() if name not in by_cases and effect is not NODES}
    assert [name for name, effect in unused.items() if effect not in NEUTRAL or name not in by_options] == []
    assert {probe.path for probe in cases.probes(guarded)} == set(guarded)


# The node enforces them


def is_batch(request: Any) -> bool:
    """Return whether a request has several members, which the SDK resends separately after INVALID."""
    lists = {"GetsRequest": "keys", "PutsRequest": "keys", "BatchRequest": "commands", "TxnsRequest": "txns"}
    lists["AppendsRequest"] = "prefixes"
    inner = (each for each in messages_in(request) if each.DESCRIPTOR.name in lists)
    return any(len(getattr(each, lists[each.DESCRIPTOR.name])) > 1 for each in inner)


def is_rejection(result: Any, reason: int) -> bool:
    return isinstance(result, Error) and result.detail.reason == reason and result.detail.surely_not_done


class Prober:
    """Sends probes as users who have exactly the needed permissions or slightly too few, and collects the faults."""

    def __init__(self, cluster: Cluster) -> None:
        self.faults: list[str] = []
        self._cluster = cluster
        self._users: dict[frozenset[Grant], Credentials] = {}
        self._ids = count(1000)

    async def prepare(self, probes: list[Probe]) -> None:
        """Split the cluster into two shards, and create the users for these probes."""
        await turn_on(self._cluster)
        await self._cluster.client().split(cases.SPLIT_KEY)
        wanted = dict.fromkeys(grants for probe in probes for grants in (probe.needs, *lacking(probe.needs)))
        self._users = {grants: as_user(f"user{number}") for number, grants in enumerate(wanted)}
        users = [
            new_user(f"user{number}", [access.AccessGrant(**grant._asdict()) for grant in sorted(grants)])
            for number, grants in enumerate(wanted)
        ]
        for first in range(0, len(users), USERS_PER_CHANGE):
            await change(self._cluster, *(each for user in users[first : first + USERS_PER_CHANGE] for each in user))

    async def expect_denied(self, probe: Probe, *, must_be_valid: bool) -> None:
        """Validation comes first, so a request that is invalid for everybody does not have to be denied."""
        expected = INVALID if is_batch(probe.request) else PERMISSION_DENIED
        for grants in lacking(probe.needs):
            result = await self._send(probe, self._users[grants])
            if is_rejection(result, expected):
                continue
            may_be_invalid = not must_be_valid and is_rejection(result, INVALID)
            if not may_be_invalid or not is_rejection(await self._send(probe, self._users[probe.needs]), INVALID):
                self._report(probe, f"is not denied with {sorted(grants - EVERYTHING_BUT_ADMIN)}", result)

    async def expect_unauthenticated(self, probe: Probe, credentials: Credentials, who: str) -> None:
        result = await self._send(probe, credentials)
        if not is_rejection(result, UNAUTHENTICATED):
            self._report(probe, f"is not denied {who}", result)

    async def expect_allowed(self, probe: Probe, *, must_be_valid: bool) -> None:
        result = await self._send(probe, self._users[probe.needs])
        if is_denial(result) or (must_be_valid and isinstance(result, Error) and result.detail.reason == INVALID):
            self._report(probe, f"is rejected with {sorted(probe.needs)}", result)

    def revisions(self) -> list[int]:
        return [self._cluster.groups(number)[0].machine.revision for number in self._cluster.group_numbers]

    async def _send(self, probe: Probe, credentials: Credentials) -> Any:
        request, unused = cases.copy_of(probe.request), next(self._ids)
        for message in messages_in(request):
            for field, value in message.ListFields():
                if value == cases.NEW_ID:
                    setattr(message, field.name, unused)
        followers = self._cluster.followers
        return await call((followers or self._cluster.nodes)[0], probe.path, request, credentials, timeout_s=0.5)

    def _report(self, probe: Probe, what: str, result: Message) -> None:
        request, response = (text_format.MessageToString(each, as_one_line=True) for each in (probe.request, result))
        self.faults.append(f"{probe.path} {{{request}}} {what}: {response}")


def check(probes: Iterable[Probe], *, size: int, allowed: Callable[[Probe], bool], valid: bool) -> None:
    """Check that each probe is denied without effect, and then that those which `allowed` selects are admitted."""
    probes = list(probes)

    async def scenario(cluster: Cluster) -> None:
        prober = Prober(cluster)
        await prober.prepare(probes)

        # The event log records the preparation in the background.
        before = None
        while before != prober.revisions():
            before = prober.revisions()
            await cluster.sleep(3.0)

        for probe in probes:
            await prober.expect_denied(probe, must_be_valid=valid)
        await cluster.sleep(1.0)
        after = prober.revisions()
        for probe in filter(allowed, probes):
            await prober.expect_allowed(probe, must_be_valid=valid and probe.needs not in (cases.ADMIN, cases.BACKUP))
        assert not prober.faults, "\n".join(prober.faults)
        assert after == before

    run(scenario, size=size)


@pytest.mark.broad
def test_each_request_needs_exactly_its_permissions_at_a_follower(guarded: list[str]) -> None:
    check(cases.probes(guarded), size=3, allowed=lambda probe: True, valid=True)


@pytest.mark.deep
def test_each_request_needs_the_same_permissions_when_it_is_nested_fenced_or_batched(guarded: list[str]) -> None:
    check(cases.nested_probes(guarded), size=1, allowed=lambda probe: True, valid=True)


@pytest.mark.deep
def test_no_other_option_changes_the_permissions(guarded: list[str]) -> None:
    """An admin does not send the generated options, because they would reconfigure the cluster."""
    check(cases.option_probes(guarded), size=1, allowed=lambda probe: probe.needs != cases.ADMIN, valid=False)


@pytest.mark.broad
def test_every_request_needs_valid_credentials(guarded: list[str]) -> None:
    strangers = {
        "without credentials": Credentials(),
        "with an unknown token": as_user("stranger"),
        "with an unknown token and an admin's certificate": as_user("stranger")._replace(certificate=("root",)),
        "with a node's name in the certificate": Credentials(certificate=("n1",)),
    }

    async def scenario(cluster: Cluster) -> None:
        prober = Prober(cluster)
        await turn_on(cluster)
        for probe in cases.probes(guarded):
            for who, credentials in strangers.items():
                await prober.expect_unauthenticated(probe, credentials, who)
        assert not prober.faults, "\n".join(prober.faults)

    run(scenario, size=1)


@pytest.mark.broad
def test_a_real_grpc_server_denies_every_rpc_to_strangers_and_to_users_without_roles(
    guarded: list[str], tmp_path: Path
) -> None:
    async def status_of(channel: Any, path: str, request: Message, credentials: Credentials) -> grpc.StatusCode:
        metadata = RpcContext(credentials).invocation_metadata()
        rpc = channel.unary_stream(path)(
            request.SerializeToString(), metadata=metadata, wait_for_ready=True, timeout=REAL_WAIT_S
        )
        if path == EXCHANGE and credentials.token:
            (reply,) = ExchangeResponse.FromString(await rpc.read()).replies
            return next(code for code in grpc.StatusCode if code.value[0] == reply.error.code)
        with suppress(grpc.aio.AioRpcError):
            await rpc.read()
        return await rpc.code()

    async def scenario() -> None:
        async with (
            guarded_node(tmp_path, *new_user("nobody", [])) as config,
            grpc.aio.insecure_channel(str(config.listen_client)) as channel,
        ):
            for path, request, needs in {probe.path: probe for probe in cases.probes(guarded)}.values():
                assert await status_of(channel, path, request, Credentials()) is grpc.StatusCode.UNAUTHENTICATED, path
                if needs:
                    status = await status_of(channel, path, request, as_user("nobody"))
                    assert status is grpc.StatusCode.PERMISSION_DENIED, path

    run_with_grpc(scenario())


@pytest.mark.broad
@pytest.mark.parametrize("mode", access.AccessMode.keys())
def test_no_client_can_send_a_step_of_two_phase_commit(mode: str) -> None:
    fields = {"attempt": {"group": 1, "round": 1, "replica": 1, "number": 1, "anchor": b"a"}}
    steps = [name.rpartition(".")[2] for name, effect in FIELDS.items() if effect is NODES]
    others = {"forget": {"attempts": [*fields.values()]}, "cut": {"start": b"a", "end": b"b"}}
    commands = [Command(**{step: others.get(step, fields)}) for step in steps]
    batches = [Command(batch={"commands": [command]}) for command in commands]
    callers = ROOT, ROOT._replace(certificate=("n1",)), Credentials(certificate=("n1",)), Credentials()

    async def scenario(cluster: Cluster) -> None:
        await turn_on(cluster)
        await change(cluster, access.PolicyChange(set_mode=mode))
        for command in (*commands, *batches):
            for request in (cases.on_stream(command), cases.on_stream(command, forwarded=True)):
                for credentials in callers:
                    result = await call(cluster.must_lead, EXCHANGE, request, credentials)
                    assert is_denial(result) or is_rejection(result, INVALID), result
                    assert is_denial(result) or command in batches or "internal to the cluster" in result.message

    assert "resolve" in steps
    run(scenario, size=1)
