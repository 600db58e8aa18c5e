"""A1: at the end of a run, each node's in-memory state matches the state that it would load from its disk."""

from collections.abc import Iterable

from ostraka_server.replica.disk.log import LogCorrupt
from ostraka_server.services.hosting.replicas import Replicas
from tests import audit
from tests.simulation.stack.simulator.host import Host
from tests.simulation.violation import Violation


def check(hosts: Iterable[Host], *, disks_damaged: bool) -> None:
    """Raise `Violation` if they differ. The nodes must not be used afterwards."""
    for host in hosts:
        try:
            found = _differences(host.up.replicas)
        except LogCorrupt, audit.UndetectedDamage:  # The node has not detected this damage yet.
            if not disks_damaged:
                raise
        else:
            if found:
                raise Violation("A1", f"{host.name}: {'; '.join(found[:5])}")


def _differences(replicas: Replicas) -> list[str]:
    """Return the differences, skipping state that is being written right now."""
    log, groups, found = replicas.log, replicas.groups, list[str]()
    for group in groups.values():
        if group.has_state and group.machine._layers.flushing is None:
            found += audit.machine_differences(group.machine)
    damaged = any(log.unreadable(number) for number in groups)
    mid_iteration = any(
        log._states[number].decided_through < groups[number].replica.decided_through for number in groups
    )
    if not log.pending and not damaged and not mid_iteration:
        found += audit.log_differences(log, {number: group.replica.acceptor for number, group in groups.items()})
    return found
