"""Decides about the leases that a user's own commands cannot see or end.

To a shard, another user's lease looks absent (`machine/lease/owners.py`), which etcd's clients take for an expiry.
The node therefore looks at such a lease itself.
"""

from __future__ import annotations

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lease_pb2 import LeaseInfo, LeasesRequest, RenewRequest
from ostraka_server.access.guard import ClientCaller, client_caller
from ostraka_server.api.etcd.errors import Known, from_reply
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace, unsigned
from ostraka_server.calls.call import Caller, OnBehalfOf, current_caller
from ostraka_server.machine.lease.owners import is_restricted

_REVOKE = "/etcdserverpb.Lease/LeaseRevoke"


def unchecked() -> Caller:
    """Return a caller whose commands bypass the permissions of the running RPC, but are attributed to its client."""
    return OnBehalfOf((current_caller(),))


class LeaseAccess:
    """Checks the caller of the running RPC. It sends no command unless access control is enforced."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace

    async def is_alive(self, lease: int, rpc: EtcdRpc) -> bool:
        """Return whether a lease that the caller's command has not found or renewed is alive nevertheless."""
        caller = client_caller()
        actor = None if caller is None else caller.actor
        return actor is not None and actor.enforced and await self._find(lease, rpc) is not None

    async def check_absent(self, lease: int, rpc: EtcdRpc) -> None:
        """Raise EtcdError if a lease that the caller's command has not found is alive."""
        if await self.is_alive(lease, rpc):
            raise Known.PERMISSION_DENIED.error()

    async def admit_root(self, rpc: EtcdRpc) -> ClientCaller | None:
        """Return the caller if it is etcd's root and no admin, so that the node must send commands on its behalf.

        Those bypass the caller's checks, so this first makes one read that is subject to them. Raises EtcdError.
        """
        caller = client_caller()
        if caller is None or not (is_restricted(caller.actor) and caller.is_etcd_root):
            return None
        await self._keyspace.current_header(rpc)
        return caller

    def is_for_root(self, root: ClientCaller, lease: LeaseInfo) -> bool:
        """Return whether etcd's root may see a lease: its own, one with only etcd's keys, or one of an etcd user."""
        if lease.owner == root.name:
            return True
        if lease.lock or not all(map(self._keyspace.contains, lease.keys)):
            return False
        return bool(lease.keys) or root.is_etcd_user(lease.owner)

    async def may_inspect_as_root(self, lease: int, rpc: EtcdRpc) -> bool:
        """Return whether the caller is etcd's root, and the node should describe this lease on its behalf."""
        return await self._root_over(lease, rpc) is not None

    async def may_revoke_as_root(self, lease: int, rpc: EtcdRpc) -> bool:
        """Return whether the caller is etcd's root, and the node should revoke this lease on its behalf. Log it if so.

        A lease with copies in other shards is native, and would end there too. This check precedes the command, so it
        misses what the owner attaches in between. An exact one would need a new rule in the state machine.
        """
        root = await self._root_over(lease, rpc)
        if root is None:
            return False

        keyspace = self._keyspace
        copies = RenewRequest(key=keyspace.routing_key, leases=[unsigned(lease)], add=True)  # It changes nothing.
        reply = await keyspace.execute(Command(renew=copies), rpc, idempotent=True, caller=unchecked())
        if reply.renew.shards:
            return False

        rejection = root.check_etcd_root(_REVOKE)
        if rejection is not None:
            raise from_reply(rejection)
        return True

    async def _root_over(self, lease: int, rpc: EtcdRpc) -> ClientCaller | None:
        """Return the caller if it is etcd's root, and may manage this lease although it is not the owner."""
        root = await self.admit_root(rpc)
        if root is None:
            return None
        found = await self._find(lease, rpc)
        if found is None:
            return None
        return root if found.owner != root.name and self.is_for_root(root, found) else None

    async def _find(self, lease: int, rpc: EtcdRpc) -> LeaseInfo | None:
        """Return a lease that has not expired, even if another user owns it."""
        if not lease:
            return None
        command = Command(leases=LeasesRequest(key=self._keyspace.routing_key, lease=unsigned(lease)))
        reply = await self._keyspace.execute(command, rpc, caller=unchecked())
        found = reply.leases.leases
        return found[0] if found and found[0].remaining_ms else None
