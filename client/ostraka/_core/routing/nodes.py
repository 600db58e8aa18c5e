"""Tracks the nodes of a cluster, their health, and which of them may receive calls.

This module does no I/O. `now` is always the time on the client's clock, in seconds.

1. Members are contacted at the addresses that they advertise. The configured addresses, called seeds, are used until
   those are known, and whenever no member can be reached. A seed may be a proxy, or a name for several nodes.
2. An endpoint is ejected if it is unreachable, or if it knows no leader for any shard, which suggests that it is cut
   off. It receives no calls until it has passed a probe. Probes use exponential backoff with jitter, and are sent only
   while the client is making calls.
3. If every endpoint is ejected, those that still respond are used. If none responds, all are used, or only
   the seeds if the client has been reaching the cluster through a seed because it can reach no member.
4. An endpoint is also ejected if it is silent for `SILENT_S` while others respond, but only as long as fewer than half
   of the members are then ejected.
5. A node that is no longer a member is forgotten. If its address is a seed, it remains one, because another node may
   take it over, but it is not probed while a member is usable.
6. Requests that any node can serve go to `CONTACTS` nodes, so that a client of a large cluster needs few connections. A
   contact is replaced when it is ejected, or when its view of the cluster is incomplete.
7. An address is shared unless exactly one member advertises it. A new connection to it may reach another node.
"""

import random
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from ostraka._core.routing.policies import BUILT_IN, DEFAULT_WEIGHT, SmoothWeighted
from ostraka._util.waiting import Backoff
from ostraka.balancing import Endpoint, EndpointState, Policy
from ostraka.v1.cluster_pb2 import Member
from ostraka.v1.load_pb2 import LoadReport

EJECTION: Final = Backoff(0.5, 10.0, jitter=0.25)
"""The time for which an unhealthy node is avoided. The jitter keeps clients from returning to it together."""
SILENT_S: Final = 1.0
"""The time without a response after which a node counts as frozen, if other nodes still respond."""
CONTACTS: Final = 3
"""The number of nodes that receive the requests which concern no shard."""


@dataclass(slots=True)
class _Ejection:
    """The state of an endpoint that is excluded from calls as unhealthy.

    It is kept until the endpoint has recovered.
    """

    failures: int
    until: float
    """The time at which the next probe is due."""
    why: str = ""
    is_reachable: bool = True
    """Whether the unhealthy endpoint still responds, although it cannot serve calls."""
    is_probe_in_flight: bool = False


class Nodes:
    """The endpoints that a client knows, from which its balancing policy chooses.

    An endpoint is *usable* unless it is ejected. The *candidates* are the usable endpoints of the first tier that has
    any: the members in the required zone, all members, or the seeds. The *contacts* are a few of the candidates.
    If no endpoint is usable, ejected ones are the candidates.

        usable --eject--> ejected --next_probe, after the backoff--> being probed --reached--> usable
                             ^                                            |
                             +-------------------eject--------------------+
    """

    def __init__(
        self,
        seeds: Sequence[str],
        policy: Policy,
        rng: random.Random,
        *,
        weights: Mapping[str, float],
        zone: str = "",
        stay_in_zone: bool = False,
    ) -> None:
        """Create the list of endpoints, starting with the configured addresses.

        `seeds` has at least one address, and `weights` is indexed by address.

        With `stay_in_zone`, only nodes in `zone` are used as long as one of them is usable.
        """
        if stay_in_zone and not zone:
            raise ValueError("stay_in_zone needs the client's zone: also pass zone=")
        self._policy = policy
        self._rng = rng
        self._weights = dict(weights)
        self._node_weights: dict[str, float] = {}
        """By node name, the balancing weights that were configured for an address which the node does not advertise."""
        self._identified: set[str] = set()
        """The addresses with a configured balancing weight for which the client knows which node responds there."""
        self._required_zone = zone if stay_in_zone else ""
        """The zone to which calls are restricted, or an empty string if they may go to any zone."""
        self._all = {address: self._new_endpoint(address) for address in seeds}
        """The endpoints of all members and seeds, by address.

        Node names are only labels, so a moved name or a reused address costs only a forward or a retry.
        """
        self._seeds = tuple(self._all)
        self._members: tuple[str, ...] = ()
        self._exclusive: frozenset[str] = frozenset()
        """The addresses that exactly one member advertises."""
        self._has_several_members = False
        self._depends_on_seeds = False
        """Whether the latest response came from a seed while every member was ejected."""
        self._learners: frozenset[str] = frozenset()
        """The addresses of the members that vote in no shard."""
        self._ejections: dict[str, _Ejection] = {}
        self._ejection_counts: dict[str, int] = {}
        """How often each address has been ejected, for `snapshot`."""
        self._candidates: tuple[Endpoint, ...] = ()
        """The endpoints from which the policy chooses. There is always at least one."""
        self._candidates_among: dict[frozenset[str], tuple[Endpoint, ...]] = {}
        """The cached results of `_restricted_to`."""
        self.contacts: frozenset[str] | None = None
        """The addresses that receive the requests which concern no shard, or None if all usable ones do."""
        self._update_candidates()

    # -- membership

    @property
    def seeds(self) -> Sequence[str]:
        """The node addresses that the user passed to the client, as opposed to those that it has discovered."""
        return self._seeds

    @property
    def members(self) -> Sequence[str]:
        """The addresses that the cluster's nodes advertise, as far as the client knows."""
        return self._members

    def learn(self, members: Iterable[Member], voters: frozenset[str] = frozenset()) -> None:
        """Update the client's endpoints from the list of cluster members that a node has reported.

        `voters` has the addresses of the members that vote in any shard. If it is empty, all are assumed to vote.
        """
        members_by_address = Counter[str]()
        for member in members:
            if member.client_address:
                members_by_address[member.client_address] += 1
                self._update_endpoint(member)

        self._members = tuple(members_by_address)
        self._exclusive = frozenset(address for address, count in members_by_address.items() if count == 1)
        self._has_several_members = members_by_address.total() > 1
        self._all = {address: self._all[address] for address in (*self._members, *self._seeds)}
        self._learners = frozenset(self._members) - voters if voters else frozenset()

        for seed in self._all.keys() - self._members:
            self._all[seed].node = ""
            self._all[seed].zone = ""

        # A seed that is not a member needs no probes while a member is usable.
        has_usable_member = any(address not in self._ejections for address in self._members)
        probed = self._members if has_usable_member else self._all
        self._ejections = {address: ejection for address, ejection in self._ejections.items() if address in probed}
        self._ejection_counts = {address: n for address, n in self._ejection_counts.items() if address in self._all}
        self._update_candidates()

    def _update_endpoint(self, member: Member) -> None:
        """Give the endpoint at a member's address that member's name, zone and weight. It is created if it is new."""
        address = member.client_address
        if address not in self._all:
            self._all[address] = self._new_endpoint(address)

        endpoint = self._all[address]
        endpoint.node = member.node
        endpoint.zone = member.zone
        if address not in self._weights:
            endpoint.weight = self._node_weights.get(member.node, DEFAULT_WEIGHT)

    @property
    def unidentified(self) -> list[str]:
        """The addresses with a configured balancing weight that the client has not yet matched to a cluster member."""
        if not self._members:
            return []
        return list(self._weights.keys() - self._identified - set(self._members))

    def identify(self, address: str, node: str) -> None:
        """Record that `node` responds at `address`, and give the node that address's configured balancing weight."""
        self._identified.add(address)
        self._node_weights[node] = self._weights[address]
        for member in self._members:
            if self._all[member].node == node and member not in self._weights:
                self._all[member].weight = self._weights[address]

    def at(self, address: str) -> Endpoint:
        """Return the endpoint with this address, or a temporary one if the address is unknown."""
        return self._all.get(address) or Endpoint(address)

    # -- selection

    def pick(self, now: float, among: frozenset[str] | None = None) -> Endpoint:
        """Return the endpoint that the balancing policy chooses, from the addresses `among` if one of them is usable.

        Raises TypeError if a custom policy returns anything else.
        """
        candidates = self._candidates if among is None else self._restricted_to(among)
        picked = self._policy.pick(candidates, now)
        if not isinstance(picked, Endpoint):
            raise TypeError(f"{self._policy!r}.pick returned {picked!r:.100}; it must return one of the endpoints")
        return picked

    def is_users_choice(self, address: str) -> bool:
        """Return whether `stay_in_zone`, a configured weight or a custom policy has sent a read to this address."""
        is_in_zone = bool(self._required_zone) and self.at(address).zone == self._required_zone
        return is_in_zone or bool(self._weights) or not isinstance(self._policy, BUILT_IN)

    def is_preferred(self, address: str, among: frozenset[str]) -> bool:
        """Return whether the address is one of `among`, or none of those is usable."""
        if address in among:
            return True
        candidates = self._restricted_to(among)  # Either all of these are in `among`, or none is.
        return candidates[0].address not in among

    def another(self, tried: Collection[Endpoint], among: frozenset[str] | None = None) -> Endpoint | None:
        """Return a usable endpoint that is not in `tried`, if there is one.

        The addresses `among` are preferred, then the client's zone, and then nodes that vote in some shard.
        """
        # This can run on another thread while the event loop replaces `_all` and `_members`, so one may be missing.
        members = filter(None, map(self._all.get, self._members))
        tiers = [self._candidates, list(members)]
        if among is not None:
            preferred_tiers = [[endpoint for endpoint in tier if endpoint.address in among] for tier in tiers]
            tiers = preferred_tiers + tiers

        for tier in tiers:
            untried = (endpoint for endpoint in tier if endpoint not in tried)
            usable = [endpoint for endpoint in untried if endpoint.address not in self._ejections]
            if usable:
                voters = [endpoint for endpoint in usable if endpoint.address not in self._learners]
                return self._rng.choice(voters or usable)
        return None

    def has_alternative(self, address: str) -> bool:
        """Return whether a call could be sent to another node than the one that it reaches at this address."""
        # With `stay_in_zone`, the nodes of the other zones are alternatives, although they are not candidates.
        if len(self._candidates) > 1 or self._candidates[0].address != address or self._required_zone:
            return True
        # The only candidate is this address, but it may be a load balancer for several members.
        return self._has_several_members and address not in self._exclusive

    def is_shared(self, address: str) -> bool:
        """Return whether the address may stand for several nodes, as that of a load balancer does."""
        return address not in self._exclusive

    def each(self, first: Collection[str] | None = None) -> Iterator[str]:
        """Yield the address of every known node, with the usable ones first and otherwise in random order.

        The usable ones begin with the addresses `first`, or else with the contacts.
        """
        first = first or self.contacts or ()
        usable = [endpoint.address for endpoint in self._candidates]
        rest = [address for address in self._all if address not in usable]
        preferred = [address for address in usable if address in first]
        other_usable = [address for address in usable if address not in first]
        for addresses in (preferred, other_usable, rest):
            yield from self._rng.sample(addresses, len(addresses))

    def replace_contact(self, address: str) -> None:
        """Use another node instead of this one for the requests that concern no shard."""
        if self.contacts is not None and address in self.contacts:
            self._choose_contacts(without=address)

    def is_ejected(self, address: str) -> bool:
        """Return whether the endpoint is currently excluded from calls."""
        return address in self._ejections

    def forget_probes(self) -> None:
        """Record that no probe of an ejected endpoint is in flight."""
        for ejection in self._ejections.values():
            ejection.is_probe_in_flight = False

    # -- health

    @property
    def all_healthy(self) -> bool:
        """Whether no endpoint is currently excluded from calls as unhealthy."""
        return not self._ejections

    def reached(self, address: str) -> None:
        """Record that the endpoint at `address` can serve calls, so that it is no longer excluded as unhealthy."""
        self._depends_on_seeds = address not in self._members and self._are_members_ejected()
        if self._ejections.pop(address, None) is not None:
            self.at(address).forget()
            self._update_candidates()

    def eject(self, address: str, now: float, why: str, *, reachable: bool) -> None:
        """Exclude an endpoint from calls until it passes a probe. `reachable` means that it still responds."""
        ejection = self._ejections.get(address)
        if ejection is None:
            ejection = _Ejection(failures=0, until=now)
            self._ejections[address] = ejection
            self._ejection_counts[address] = self._ejection_counts.get(address, 0) + 1
            self._update_candidates()
        self.update_ejection(address, why, reachable=reachable)

        if ejection.until <= now:  # Many calls that fail together count as one failure.
            ejection.failures += 1
            ejection.until = now + EJECTION.pause_s(ejection.failures, self._rng)
            ejection.is_probe_in_flight = False

    def update_ejection(self, address: str, why: str, *, reachable: bool) -> None:
        """Record the latest failure of an endpoint if it is ejected. This does not postpone its next probe."""
        ejection = self._ejections.get(address)
        if ejection is not None and (ejection.why, ejection.is_reachable) != (why, reachable):
            ejection.why = why
            ejection.is_reachable = reachable
            self._update_candidates()

    def eject_if_silent(self, endpoint: Endpoint, now: float) -> None:
        """Exclude an endpoint from calls if it has stopped responding while other endpoints still respond.

        This is called after a read at the endpoint timed out or was served by another node first.

        Fewer than half of the members are ever ejected for this reason.
        """
        if endpoint.silence(now) < SILENT_S or endpoint.address in self._ejections:
            return
        ejected = sum(member in self._ejections for member in self._members)
        leaves_majority = 2 * (ejected + 1) < len(self._members)
        if leaves_majority:
            self.eject(endpoint.address, now, "the node does not respond", reachable=True)

    def next_probe(self, now: float) -> str | None:
        """Return an unhealthy endpoint whose health probe is due, if any.

        The probe then counts as in flight, so the caller must report its result with `reached` or `eject`.
        """
        for address, ejection in self._ejections.items():
            if ejection.until <= now and not ejection.is_probe_in_flight:
                ejection.is_probe_in_flight = True
                return address
        return None

    @property
    def unreachable(self) -> dict[str, str]:
        """The error for each address, with the seeds first. The result is empty while any node may be reachable."""
        reasons = {address: ejection.why for address, ejection in self._ejections.items() if not ejection.is_reachable}
        possibly_reachable = self._all.keys() - reasons.keys()
        if possibly_reachable:
            return {}
        return {address: reasons[address] for address in (*self._seeds, *reasons)}

    def reported(self, address: str, now: float, load: LoadReport) -> None:
        """Record a node's load report."""
        self.at(address).reported(now, load)

    def snapshot(self, now: float) -> list[EndpointState]:
        """Return the current state of every known endpoint. Any thread may call this method."""
        return [self._state(endpoint, now) for endpoint in self._all.copy().values()]

    # -- internals

    def _new_endpoint(self, address: str) -> Endpoint:
        return Endpoint(address, self._weights.get(address, DEFAULT_WEIGHT))

    def _restricted_to(self, addresses: frozenset[str]) -> tuple[Endpoint, ...]:
        """Return the candidates that have one of these addresses, or all candidates if none has."""
        # If the event loop changes the candidates meanwhile, it replaces this dict, so no outdated result is cached.
        cache = self._candidates_among
        found = cache.get(addresses)
        if found is None:
            found = tuple(endpoint for endpoint in self._candidates if endpoint.address in addresses)
            found = found or self._candidates
            cache[addresses] = found
        return found

    def _update_candidates(self) -> None:
        """Recompute the endpoints from which the balancing policy chooses.

        Members are preferred to the configured addresses. Ejected endpoints are used only if all are ejected.
        """
        self._candidates = self._best_endpoints()
        self._candidates_among = {}
        self._choose_contacts()

    def _best_endpoints(self) -> tuple[Endpoint, ...]:
        members = [self._all[address] for address in self._members]
        in_zone = [member for member in members if member.zone == self._required_zone] if self._required_zone else []
        seeds = [self._all[address] for address in self._seeds]
        for tier in (in_zone, members, seeds):
            usable = [endpoint for endpoint in tier if endpoint.address not in self._ejections]
            if usable:
                return tuple(usable)

        # All endpoints are ejected, but a call must still go somewhere.
        responding = [endpoint for endpoint in self._all.values() if self._responds(endpoint)]
        if responding:
            return tuple(responding)
        return tuple(seeds if self._depends_on_seeds else self._all.values())

    def _are_members_ejected(self) -> bool:
        return bool(self._members) and self._ejections.keys() >= set(self._members)

    def _choose_contacts(self, without: str = "") -> None:
        """Keep the contacts that are still usable, except the address `without`, and replace the others."""
        if len(self._candidates) <= CONTACTS:
            self.contacts = None
            return
        usable = [endpoint.address for endpoint in self._candidates if endpoint.address != without]
        kept = [address for address in usable if address in (self.contacts or ())]
        others = [address for address in usable if address not in kept]
        self.contacts = frozenset((*kept, *self._rng.sample(others, CONTACTS - len(kept))))

    def _responds(self, endpoint: Endpoint) -> bool:
        ejection = self._ejections.get(endpoint.address)
        return ejection is None or ejection.is_reachable

    def _state(self, endpoint: Endpoint, now: float) -> EndpointState:
        ejection = self._ejections.get(endpoint.address)
        is_only_seed = bool(self._members) and endpoint.address not in self._members
        is_spare = endpoint.address in self._learners or is_only_seed
        state: Literal["serving", "spare", "ejected"] = "serving"
        if ejection:
            state = "ejected"
        elif is_spare:
            state = "spare"

        return EndpointState(
            address=endpoint.address,
            node=endpoint.node,
            zone=endpoint.zone,
            state=state,
            why=ejection.why if ejection else "",
            picks=endpoint.picks + endpoint._leader_reads,
            in_flight=endpoint.in_flight,
            weight=self._policy.weight(endpoint) if isinstance(self._policy, SmoothWeighted) else None,
            latency=endpoint.latency(now),
            utilization=endpoint.utilization(now),
            ejections=self._ejection_counts.get(endpoint.address, 0),
        )
