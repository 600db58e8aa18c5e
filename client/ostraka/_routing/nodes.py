"""The nodes of a cluster as one client sees them: which there are, how they do, and which are worth asking.

Nothing here awaits or reads a clock. `now` is always the client clock's, in seconds.

1. Members are asked by the addresses that they advertise, once these are known. The addresses that the user gave are
   asked before, and whenever no member can be reached: they may be a proxy's, or a name that stands for several nodes.
2. An endpoint that cannot be reached is ejected, and so is one that hears of no shard's leader: it may be cut off from
   the others. It gets no calls until it has answered a probe. Probes come at ever longer intervals, each client's at
   other times, and only while there are calls.
3. Where every endpoint is ejected, those are asked that answer at least; where none does, all.
4. One that is silent for `SILENT_S` while others answer is ejected too, but never so that half of the members are.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from ostraka._routing.policies import DEFAULT_WEIGHT, SmoothWeighted
from ostraka.balancing import Endpoint, EndpointState, Policy
from ostraka.v1.cluster_pb2 import Member
from ostraka.v1.load_pb2 import LoadReport

EJECTION_MIN_S: Final = 0.5
EJECTION_MAX_S: Final = 10.0
SILENT_S: Final = 1.0
SPREAD: Final = 0.75, 1.25
"""A probe comes after a share of the ejection between these, so that clients do not all come back at once."""


@dataclass(slots=True)
class _Ejection:
    """Kept until the endpoint has answered."""

    failures: int
    until: float
    why: str = ""
    is_reachable: bool = True
    """Whether it answered, though it was of no use."""
    is_probed: bool = False


class Nodes:
    """One client's."""

    def __init__(
        self,
        seeds: Sequence[str],
        policy: Policy,
        rng: random.Random,
        *,
        weights: Mapping[str, float],
        zone: str = "",
        stays_in_zone: bool = False,
    ) -> None:
        """`seeds`: addresses given by the user, at least one. `weights`: by address. `stays_in_zone`: ask nodes of
        `zone` only, while one of them can be asked."""
        if stays_in_zone and not zone:
            raise ValueError("stay_in_zone needs the zone that this client is in")
        self._policy = policy
        self._rng = rng
        self._weights = dict(weights)
        self._node_weights: dict[str, float] = {}
        """Of nodes that advertise another address than the one that was given a weight."""
        self._found: set[str] = set()
        """Such addresses whose node is known."""
        self._zone = zone if stays_in_zone else ""
        self._all = {address: self._made(address) for address in seeds}
        self._seeds = tuple(self._all)
        self._members: tuple[str, ...] = ()
        self._ejections: dict[str, _Ejection] = {}
        self._ejected: dict[str, int] = {}
        """How often, by address."""
        self._fit: tuple[Endpoint, ...] = ()
        self._sort_out()

    # Which there are

    @property
    def seeds(self) -> Sequence[str]:
        """The addresses that the user configured."""
        return self._seeds

    def learn(self, members: Iterable[Member]) -> None:
        """What a node says of the cluster."""
        present = [member for member in members if member.client_address]
        for member in present:
            endpoint = self._all.get(member.client_address)
            if endpoint is None:
                endpoint = self._all[member.client_address] = self._made(member.client_address)
            endpoint.node, endpoint.zone = member.node, member.zone
            if member.client_address not in self._weights:
                endpoint.weight = self._node_weights.get(member.node, DEFAULT_WEIGHT)
        self._members = tuple(dict.fromkeys(member.client_address for member in present))
        self._all = {address: self._all[address] for address in (*self._members, *self._seeds)}
        self._ejections = {address: each for address, each in self._ejections.items() if address in self._all}
        self._sort_out()

    @property
    def unnamed(self) -> list[str]:
        """Addresses that were given a weight, and are no member's: it is not known yet whose weights these are."""
        return [] if not self._members else [*self._weights.keys() - self._found - set(self._members)]

    def named(self, address: str, node: str) -> None:
        """At this address is that node, which has its weight."""
        self._found.add(address)
        self._node_weights[node] = self._weights[address]
        for member in self._members:
            if self._all[member].node == node and member not in self._weights:
                self._all[member].weight = self._weights[address]

    def at(self, address: str) -> Endpoint:
        """The endpoint with this address, be it one that is not known."""
        return self._all.get(address) or Endpoint(address)

    # Which to ask

    def pick(self, now: float) -> Endpoint:
        """One that is worth asking. TypeError where a policy of the user's returns something else."""
        picked = self._policy.pick(self._fit, now)
        if not isinstance(picked, Endpoint):
            raise TypeError(f"{self._policy!r}.pick returned {picked!r:.100}; it has to return one of the endpoints")
        return picked

    def another(self, tried: Collection[Endpoint]) -> Endpoint | None:
        """One that is worth asking beside these, in the zone if there is one."""
        for endpoints in (self._fit, [self._all[address] for address in self._members]):
            fit = [each for each in endpoints if each not in tried and each.address not in self._ejections]
            if fit:
                return self._rng.choice(fit)
        return None

    def has_alternative(self, address: str) -> bool:
        """Whether a call could be sent to another endpoint than this one."""
        return len(self._fit) > 1 or self._fit[0].address != address or bool(self._zone)

    def each(self) -> Iterator[str]:
        """Every address, in the order in which to try them: those worth asking first."""
        fit = [each.address for each in self._fit]
        rest = [address for address in self._all if address not in fit]
        for addresses in (fit, rest):
            yield from self._rng.sample(addresses, len(addresses))

    def is_ejected(self, address: str) -> bool:
        """Whether it gets no calls now."""
        return address in self._ejections

    # What became of it

    @property
    def all_are_well(self) -> bool:
        """Whether `reached` has nothing to do."""
        return not self._ejections

    def reached(self, address: str) -> None:
        """The endpoint answered, and is of use."""
        if self._ejections.pop(address, None) is not None:
            self.at(address).forget()
            self._sort_out()

    def eject(self, address: str, now: float, why: str, *, reachable: bool) -> None:
        """It is of no use for a while. `reachable`: it answered all the same."""
        ejection = self._ejections.get(address)
        if ejection is None:
            ejection = self._ejections[address] = _Ejection(0, now)
            self._ejected[address] = self._ejected.get(address, 0) + 1
            self._sort_out()
        if (ejection.why, ejection.is_reachable) != (why, reachable):
            ejection.why, ejection.is_reachable = why, reachable
            self._sort_out()
        if ejection.until <= now:  # else the many calls that fail together count as one failure
            length = min(EJECTION_MAX_S, EJECTION_MIN_S * 2.0 ** min(ejection.failures, 100))
            ejection.until = now + length * self._rng.uniform(*SPREAD)
            ejection.failures += 1
            ejection.is_probed = False

    def was_silent(self, endpoint: Endpoint, now: float) -> None:
        """It has not answered, while another did or a call's time was up (rule 4)."""
        if endpoint.silence(now) < SILENT_S or endpoint.address in self._ejections:
            return
        ejected = sum(member in self._ejections for member in self._members)
        if 2 * (ejected + 1) < len(self._members):
            self.eject(endpoint.address, now, "it does not answer", reachable=True)

    def to_probe(self, now: float) -> str | None:
        """An ejected endpoint whose probe is due: it is to be sent now, and told of by `reached` or `eject`."""
        for address, ejection in self._ejections.items():
            if ejection.until <= now and not ejection.is_probed:
                ejection.is_probed = True
                return address
        return None

    @property
    def unreachable(self) -> dict[str, str]:
        """By address, why no node can be reached. Empty while one may be: where an endpoint has not failed."""
        reasons = {address: each.why for address, each in self._ejections.items() if not each.is_reachable}
        return reasons if reasons.keys() >= self._all.keys() else {}

    def reported(self, address: str, now: float, load: LoadReport) -> None:
        """A node has told how busy it is."""
        self.at(address).reported(now, load)

    def snapshot(self, now: float) -> list[EndpointState]:
        """See `Balancing.snapshot`. Also from another thread: what is read here is replaced, not changed."""
        return [self._state(each, now) for each in tuple(self._all.values())]

    # Inside

    def _made(self, address: str) -> Endpoint:
        return Endpoint(address, self._weights.get(address, DEFAULT_WEIGHT))

    def _sort_out(self) -> None:
        """Which are worth asking, anew."""
        members = [self._all[address] for address in self._members]
        near = [each for each in members if each.zone == self._zone] if self._zone else []
        seeds = [self._all[address] for address in self._seeds]
        for endpoints in (near, members, seeds):
            if fit := [each for each in endpoints if each.address not in self._ejections]:
                self._fit = tuple(fit)
                return
        answering = [each for each in self._all.values() if self._answers(each)]
        self._fit = tuple(answering or self._all.values())

    def _answers(self, endpoint: Endpoint) -> bool:
        ejection = self._ejections.get(endpoint.address)
        return ejection is None or ejection.is_reachable

    def _state(self, endpoint: Endpoint, now: float) -> EndpointState:
        ejection = self._ejections.get(endpoint.address)
        is_spare = bool(self._members) and endpoint.address not in self._members
        return EndpointState(
            address=endpoint.address,
            node=endpoint.node,
            zone=endpoint.zone,
            state="ejected" if ejection else "spare" if is_spare else "serving",
            why=ejection.why if ejection else "",
            picks=endpoint.picks,
            in_flight=endpoint.in_flight,
            weight=self._policy.weight(endpoint) if isinstance(self._policy, SmoothWeighted) else None,
            latency=endpoint.latency(now),
            utilization=endpoint.utilization(now),
            ejections=self._ejected.get(endpoint.address, 0),
        )
