"""The replica addresses at which this node looks for its peers. They are hints, so changing one needs no quorum."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from ostraka_server.base.config import Address, Config
from ostraka_server.routing.peers.admission.hellos import Greeting, dialable
from ostraka_server.rules.membership.roster import Roster


class Route(NamedTuple):
    """A peer's address in `members` at which it was reached, and the address that it advertised at that time."""

    configured: str
    advertised: str

    @classmethod
    def direct(cls, address: Address) -> Route:
        """Return the entry for a peer that has itself advertised its address in `members`."""
        return cls(configured=str(address), advertised=str(address))

    def is_detour_for(self, addresses: Sequence[Address]) -> bool:
        """Return whether a peer's only known addresses are the configured one and, after it, the advertised one."""
        if len(addresses) != 2:
            return False
        first, second = addresses
        return str(first) == self.configured and str(second) == self.advertised


class AddressBook:
    """Combines the addresses from the configuration, the directory and the Hellos of admitted nodes."""

    def __init__(self, config: Config, roster: Roster, peers: Callable[[], Iterable[str]]) -> None:
        """Create the book. `peers` returns the names of the nodes to which this node keeps connections."""
        self.listeners: list[Callable[[], object]] = []
        """Called when `addresses`, `advertised` or the roster has changed."""
        self.advertised: dict[str, Address] = {}
        """The address that each peer has itself reported to this process. Only these are passed on to other nodes."""
        self.routes: dict[str, Route] = {}
        """The route to each peer, by its name. `peers.json` stores them.

        If the two addresses differ, the configured one is a deliberate detour, for example a tunnel. It is not bypassed
        unless one of the two changes. A direct route records that the configured address is no such detour.
        """
        self._config = config
        self._configured = {member.node: member.replica_address for member in config.members}
        self._roster = roster
        self._peers = peers
        self._passed_on: dict[str, Mapping[str, Address]] = {}
        """The addresses of other nodes in each peer's last Hello."""
        self._addresses: dict[str, Sequence[Address]] = {}
        roster.listeners.append(lambda: self.refresh(has_changed=True))
        self.refresh()

    @property
    def addresses(self) -> Mapping[str, Sequence[Address]]:
        """All known addresses of each peer, in the order in which to try them. The mapping is live."""
        return self._addresses

    @property
    def seeds(self) -> list[Address]:
        """The configured addresses at which any node of the cluster may be listening."""
        named = {self._config.node, *self._addresses}
        of_other_members = [member.replica_address for member in self._config.members if member.node not in named]
        return [*self._config.join, *of_other_members]

    def receive_greeting(self, greeting: Greeting) -> None:
        """Learn the addresses in the Hello of a peer."""
        sender = greeting.sender
        address = dialable(sender.contact.replica_address)
        has_moved = address is not None and self.advertised.get(sender.name) != address
        if address is not None:
            self.advertised[sender.name] = address
            if address == self._configured.get(sender.name):
                self.routes[sender.name] = Route.direct(address)

        self._passed_on[sender.name] = greeting.addresses
        # The roster never forgets a contact, and looks up only those of the nodes in the directory.
        if address is not None and self._roster.directory.node(sender.id) is not None:
            self._roster.locate(sender.id, sender.contact)
        self.refresh(has_changed=has_moved)

    def confirm(self, node: str, address: Address) -> None:
        """Record that a peer has identified itself at this address."""
        if address != self._configured.get(node):  # Only an operator can have chosen a detour.
            return
        advertised = self.advertised.get(node)
        if advertised is None or advertised == address:
            return

        # The former address of a node that has moved may still reach it briefly, so it must not become a detour.
        known_route = self.routes.get(node)
        was_advertised = known_route == Route.direct(address)
        route = Route(configured=str(address), advertised=str(advertised))
        if route != known_route and not was_advertised:
            self.routes[node] = route
            self.refresh(has_changed=True)

    def refresh(self, *, has_changed: bool = False) -> None:
        """Recompute `addresses`, and call the listeners if that changes them or if `has_changed` is set."""
        addresses = {name: self._addresses_of(name) for name in self._peers()}
        self.advertised = {name: address for name, address in self.advertised.items() if name in addresses}
        self._passed_on = {name: received for name, received in self._passed_on.items() if name in addresses}
        if has_changed or addresses != self._addresses:
            self._addresses.clear()
            self._addresses.update(addresses)
            for listener in self.listeners:
                listener()

    def _addresses_of(self, name: str) -> Sequence[Address]:
        record = self._roster.directory.named(name)
        from_roster = dialable(self._roster.contact(record).replica_address) if record else None
        from_directory = dialable(record.contact.replica_address) if record else None

        # The operator's choice comes first, then the peer's own report, then those of other peers. The roster and the
        # directory come last, because they keep an address however old it is.
        found = [
            self._configured.get(name),
            self.advertised.get(name),
            *(received.get(name) for received in self._passed_on.values()),
            from_roster,
            from_directory,
        ]
        addresses = tuple(dict.fromkeys(address for address in found if address is not None))

        route = self.routes.get(name)  # A direct route is never a detour, because `addresses` has no duplicates.
        has_detour = route is not None and route.is_detour_for(addresses)
        return addresses[:1] if has_detour else addresses
