"""Rosters for tests that construct the parts of a node by hand."""

from __future__ import annotations

from ostraka_server.config import Config
from ostraka_server.membership.roster import Roster
from ostraka_server.paxos.formation import Announcement, Identity, Stage
from ostraka_server.peers.admission.identities import first_directory, own_record


def roster_of(config: Config, formed: Announcement | None = None) -> Roster:
    """Return the roster of a founder. Without `formed`, the Nth member has the node ID N and the system ID 100 + N."""
    if formed is None:
        founders = {m.node: Identity(m.node, ((0, 100 + n), (1, n))) for n, m in enumerate(config.members, 1)}
        formed = Announcement(founders[config.node], Stage.STARTED, tuple(founders.values()))
    return Roster(own_record(formed.identity, config), first_directory(formed.members, config.members))
