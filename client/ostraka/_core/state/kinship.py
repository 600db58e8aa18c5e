"""Decides whether a client's request can check something that another client of the process holds, such as a lock."""

from ostraka._core.calls.discovery import probe_of
from ostraka._core.state.base import BaseClient
from ostraka._core.state.core import credential_of
from ostraka._protocol.key_ranges import SMALLEST_KEY


async def is_same_cluster(client: BaseClient, holder: BaseClient, deadline: float) -> bool:
    """Return whether two clients are known to use the same cluster. Raises OstrakaError.

    A client that has not connected yet learns its cluster from a read. `holder` may belong to another event loop.
    """
    if client is holder:
        return True
    expected = holder._cores.latest.caller.cluster
    if not expected:  # A proxy hides the id.
        return False

    core = client._core
    if not core.caller.cluster:
        probe = probe_of(SMALLEST_KEY, has_credentials=core.caller.has_credentials)
        await core.caller.read(probe, SMALLEST_KEY, timeout=deadline - core.clock.now())
    return core.caller.cluster == expected


def is_same_user(client: BaseClient, holder: BaseClient) -> bool:
    """Return whether two clients of one cluster have the same credentials, and therefore the same permissions."""
    if client is holder:
        return True
    ours, theirs = (each._cores.latest.options.transport for each in (client, holder))
    return credential_of(ours) == credential_of(theirs)
