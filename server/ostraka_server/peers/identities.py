"""Converts between the forms of a node's identity: in cluster formation, in a Hello, and in the node directory."""

from __future__ import annotations

from collections.abc import Iterable

from ostraka_server.config import Config, Member
from ostraka_server.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from ostraka_server.membership.directory import Contact, Directory, NodeRecord
from ostraka_server.paxos.formation import Identity


def record_of(identity: Identity, contact: Contact) -> NodeRecord:
    """Return the directory record of a node with this identity."""
    replicas = dict(identity.replicas)
    return NodeRecord(replicas[FIRST_GROUP], replicas[SYSTEM_GROUP], identity.node, contact)


def own_record(identity: Identity, config: Config) -> NodeRecord:
    """Return the record with which this node introduces itself."""
    addresses = config.advertise_replica, config.advertise_client, config.advertise_http
    replica, client, http = map(str, addresses)
    return record_of(identity, Contact(replica, client, http, config.zone))


def first_directory(founders: Iterable[Identity], members: Iterable[Member]) -> Directory:
    """Return the directory that lists the founders, with the addresses that the setting `members` has for them."""
    contacts = {each.node: Contact(str(each.replica_address), str(each.client_address)) for each in members}
    return Directory.of_founders(record_of(each, contacts.get(each.node, Contact())) for each in founders)
