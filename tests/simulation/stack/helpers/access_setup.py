"""Turns access control on in a simulated cluster, and creates its users."""

from collections.abc import Iterable
from hashlib import sha256
from typing import Any

from ostraka._protocol.tokens import PREFIX, hash_of
from ostraka.v1.access_pb2 import ACCESS_ON, ADMIN, AccessGrant, ChangePolicyRequest, ChangePolicyResponse, PolicyChange
from ostraka.v1.common_pb2 import PERMISSION_DENIED, UNAUTHENTICATED
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from tests.simulation.stack.helpers.rpcs import call
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.streams import Credentials

CHANGE_POLICY, GET_POLICY = "/ostraka.v1.Access/ChangePolicy", "/ostraka.v1.Access/GetPolicy"
CONFIRMED_WITHIN_S = 20.0


def token_of(user: str) -> str:
    return PREFIX + sha256(user.encode()).hexdigest()


def as_user(user: str) -> Credentials:
    return Credentials(token_of(user))


ROOT = as_user("root")
"""The credentials of the admin that `turn_on` creates."""


def new_user(name: str, grants: Iterable[AccessGrant], ttl_ms: int = 0) -> list[PolicyChange]:
    """Return the changes that create a user, a role and a certificate name called `name`, and the user's token."""
    grants = list(grants)
    role = [PolicyChange(grant={"name": name, "grants": grants})] if grants else []
    return [
        *role,
        PolicyChange(edit_user={"name": name, "add_roles": [name] if grants else [], "add_certificates": [name]}),
        PolicyChange(add_token={"user": name, "hash": hash_of(token_of(name)), "ttl_ms": ttl_ms}),
    ]


def is_denial(result: Any) -> bool:
    """Return whether the result of an RPC is the rejection of its credentials or permissions."""
    return isinstance(result, Error) and result.detail.reason in (UNAUTHENTICATED, PERMISSION_DENIED)


def silence_the_system_group(host: Host) -> None:
    """Make the running process's replica of the system group ignore all messages."""
    host.up.replicas.groups[SYSTEM_GROUP].replica.step = lambda *message: None


async def change(cluster: Cluster, *changes: PolicyChange) -> None:
    """Change the policy as the admin, and wait until every running node has confirmed the change."""
    request, end = ChangePolicyRequest(changes=changes), cluster.now + CONFIRMED_WITHIN_S
    while True:
        result = await call(cluster.alive[0], CHANGE_POLICY, request, ROOT)
        running = {host.name for host in cluster.alive}
        if isinstance(result, ChangePolicyResponse) and running.isdisjoint(result.unconfirmed_nodes):
            return
        assert cluster.now < end, f"the policy was not changed: {result}"
        await cluster.sleep(0.2)


async def turn_on(cluster: Cluster, *changes: PolicyChange) -> None:
    """Create an admin, apply `changes`, and set the mode `on`. New clients then use the admin's token by default."""
    await change(cluster, *new_user("root", [AccessGrant(permission=ADMIN)]), *changes)
    await change(cluster, PolicyChange(set_mode=ACCESS_ON))
    cluster.token = ROOT.token
