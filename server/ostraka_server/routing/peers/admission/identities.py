"""Converts between the forms of a node's identity: in cluster formation, in a Hello, and in the node directory."""

from collections.abc import Collection, Iterable

from ostraka_server.base.config import Config, Member
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from ostraka_server.rules.membership.directory import Contact, Directory, NodeRecord
from ostraka_server.rules.paxos.formation import Identity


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
    contacts = {member.node: Contact(str(member.replica_address), str(member.client_address)) for member in members}
    return Directory.of_founders(record_of(founder, contacts.get(founder.node, Contact())) for founder in founders)


def log_key(identity: Identity, founders: Collection[Identity]) -> str:
    """Return the key under which the rollback guard tracks a node's log.

    A founder's key is its name. Other keys include the ID, because the name may be reused.
    """
    if not founders or identity in founders:
        return identity.node
    return f"{identity.node}/{dict(identity.replicas)[FIRST_GROUP]:016x}"


def identity_of(record: NodeRecord) -> Identity:
    """Return the identity of the node with this record."""
    return Identity(record.name, ((SYSTEM_GROUP, record.system_replica), (FIRST_GROUP, record.id)))
