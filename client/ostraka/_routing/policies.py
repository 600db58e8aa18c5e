"""The built-in policies that distribute reads over the nodes.

A policy receives the endpoints that are not ejected, and picks one. It does no I/O, and takes the time and its random
source as arguments.
"""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final, Literal, NamedTuple, TypeAlias

from ostraka._routing.endpoints import checked
from ostraka.balancing import EXPIRY_S, Endpoint, Policy

Name: TypeAlias = Literal["round_robin", "random", "weighted", "least_loaded"]
Balancer: TypeAlias = Name | Mapping[str, float] | Policy
"""The `balancer` argument of a client: a policy's name, a weight for each endpoint ("host:port"), or a policy."""

DEFAULT_WEIGHT: Final = 1.0
"""The weight of an endpoint that has no configured weight, such as one that was discovered."""
UPDATE_S: Final = 0.2
"""The interval at which the balancing weights of nodes are recomputed from their latency and load."""
SPEED_MIN: Final = 1 / 400
"""The lowest factor by which high latency scales an endpoint's balancing weight.

It is reached at 20 times the median latency. A slow endpoint still gets some reads, so that its recovery is noticed.
"""
SPEED_MAX: Final = 2.0
"""The highest factor by which low latency scales an endpoint's balancing weight."""
FREE_MIN: Final = 0.05
"""The fraction of spare capacity that the balancer assumes for a saturated node, so that it still gets some reads."""
SILENCE_MIN_S: Final = 0.1
"""The shortest time without a response that the balancer counts as an endpoint's latency.

A shorter one may only mean that the client itself was busy.
"""
SIMILAR_RATIO: Final = 1.5
"""Two endpoints count as equally fast if their expected waits differ by less than this factor."""
OTHER_ZONE_RATIO: Final = 1.15
"""The same factor for the distances of nodes in different zones, where a difference is less likely to be noise."""
DISTANCE_MIN_S: Final = 0.001
"""A smaller difference in latency is not attributed to distance. Reads at a leader and at a follower differ by less."""
DISTANCE_EXPONENT: Final = 32
"""How steeply the weight of a distant endpoint falls. At 16 % above the tolerated latency, under 1 % remains."""
DISTANCE_READS_MIN: Final = 3
"""The number of reads that an endpoint must have served before it can count as distant."""
DISTANCE_KEPT_READS: Final = 60
"""The number of reads at other endpoints for which a distance stays known, so that measuring it again costs little."""
RECHECK_SHARE: Final = 0.5
RECHECK_S_MAX: Final = 3600.0
"""An endpoint that was once near is measured again after a share of the time for which it has seemed distant.

The interval is between `EXPIRY_S` and this limit. It grows because the endpoint may really have moved.
"""
RUN_READS: Final = 20
"""The number of successive reads that a lone caller of the weighted policy sends to one node."""
RUN_READ_S_MAX: Final = 0.003
"""The longest read, and the longest interval between two reads, in a run. Slower reads gain nothing from a run."""
RUN_WEIGHT_MIN: Final = 0.25
"""The fraction of the highest weight that an endpoint needs to take part in runs."""


class Uniform:
    """Picks an endpoint at random, with a probability that is proportional to its weight."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def pick(self, endpoints: Sequence[Endpoint], now: float) -> Endpoint:
        return self._rng.choices(endpoints, [endpoint.weight for endpoint in endpoints])[0]


class SmoothWeighted:
    """Smooth weighted round robin, as in nginx. With equal weights, it is plain round robin.

    On each pick, every candidate's credit grows by its weight. The candidate with the most credit is picked, and pays
    the sum of all weights. Each endpoint is always within two picks of its share, and the picks of a heavy endpoint are
    interleaved with the others (a b a c a, not a a a b c). An endpoint gains no credit while it is not a candidate, so
    it is not flooded when it returns.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._credit: dict[str, float] = {}

    def pick(self, endpoints: Sequence[Endpoint], now: float) -> Endpoint:
        credit = self._credit
        paid = 0.0
        picked = endpoints[0]
        most = -math.inf
        for endpoint in endpoints:
            weight = self.weight(endpoint)
            address = endpoint.address
            if address not in credit:  # A random start keeps clients from all beginning with the same endpoint.
                credit[address] = self._rng.uniform(0.0, weight)
            owned = credit[address] + weight
            credit[address] = owned
            paid += weight
            if owned > most:
                picked = endpoint
                most = owned
        credit[picked.address] -= paid
        return picked

    def weight(self, endpoint: Endpoint) -> float:
        """Return the endpoint's weight, which determines its share of the reads in weighted round robin."""
        return endpoint.weight


class WeightedByLoad(SmoothWeighted):
    """Smooth weighted round robin with weights that adapt to each node's load and latency.

    The weight is the configured weight x the node's reported spare capacity x (median latency / its latency) squared.

    That avoids a slow minority, but not a distant majority. An endpoint therefore also loses most of its weight if
    even its fastest recent read was much slower than the average read at the best endpoint. Noise rarely causes that,
    and the effect ends when the best endpoint becomes slow or overloaded.

    gRPC's `weighted_round_robin` (gRFC A58) divides a node's request rate by its utilization instead. That assumes that
    all of a node's load comes from the balancer. A leader also handles writes, which cannot go elsewhere, so its share
    of the reads would keep falling, and would stay low after the writes have ended.

    The reads of a lone caller are reordered into runs (`_Runs`).
    """

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._weights: dict[str, float] = {}
        """The current weight of each address, from the most recent offer that included it (see `pick`)."""
        self._updated_at = -math.inf
        self._last_offered: Sequence[Endpoint] = ()
        self._distances = _Distances()
        self._runs = _Runs(self.weight)
        self._factors: dict[str, _Factors] = {}
        self._offered: dict[tuple[Endpoint, ...], dict[str, float]] = {}
        """The endpoints of all picks since the last update, and their weights. Each shard may have other ones."""

    def pick(self, endpoints: Sequence[Endpoint], now: float) -> Endpoint:
        if now >= self._updated_at + UPDATE_S:
            self._update([*self._offered.copy(), endpoints], now)  # Another thread may still add to it.

        # An offer is the sequence of endpoints for one pick, which depends on the shard. The weights of each offer are
        # computed once per update.
        if endpoints is not self._last_offered:
            self._last_offered = endpoints
            offer = tuple(endpoints)
            weights = self._offered.get(offer)
            if weights is None:
                weights = self._weights_among(endpoints, now)
                self._offered[offer] = weights
            self._weights |= weights
        return self._runs.reorder(super().pick(endpoints, now), endpoints, now)

    def weight(self, endpoint: Endpoint) -> float:
        return self._weights.get(endpoint.address, endpoint.weight)

    def _update(self, offers: Sequence[Sequence[Endpoint]], now: float) -> None:
        self._updated_at = now
        self._offered = {}
        self._last_offered = ()

        endpoints = list(dict.fromkeys(endpoint for offer in offers for endpoint in offer))
        self._factors |= _live_factors(endpoints, now)
        self._distances.update(endpoints)
        for offer in offers:
            self._weights |= self._weights_among(offer, now)

    def _weights_among(self, endpoints: Sequence[Endpoint], now: float) -> dict[str, float]:
        """Return the weights for one shard's endpoints. Their distances are compared only with each other."""
        weights = {}
        for endpoint, nearness in zip(endpoints, self._distances.nearness(endpoints, now), strict=True):
            free, speed = self._factors.get(endpoint.address, _UNMEASURED)
            weights[endpoint.address] = endpoint.weight * free * max(SPEED_MIN, speed * nearness)
        return weights


class _Runs:
    """Keeps a lone caller at one node for a run of reads, because the node's code is then in the CPU's caches.

    A caller is *lone* if no other read is in flight. A *turn* is a read that the round robin has assigned to a node.

    The node of a run borrows the turns of the others, and the next run goes to the node that is owed the most. The
    shares therefore stay those of the rotation. A node that is slow or has a low weight neither borrows nor lends, so
    it gets exactly its turns, and both its decline and its recovery are noticed as without runs.
    """

    def __init__(self, weight: Callable[[Endpoint], float]) -> None:
        self._weight = weight
        self._owed = defaultdict[str, int](int)
        """For each address, the turns that it has lent minus those that it has borrowed."""
        self._node: Endpoint | None = None
        self._reads_left = 0
        self._picked_at = -math.inf

    def reorder(self, due: Endpoint, endpoints: Sequence[Endpoint], now: float) -> Endpoint:
        """Return the endpoint for a read that the rotation has given to `due`."""
        interval_s = now - self._picked_at
        self._picked_at = now
        if interval_s > RUN_READ_S_MAX or any(endpoint.in_flight for endpoint in endpoints):
            return due

        # A node whose runs keep ending early would otherwise be owed more and more, and be flooded later.
        owed = self._owed
        members = self._members(endpoints)
        if due not in members or owed[due.address] >= RUN_READS:
            return due

        node = self._node
        if node is None or node not in members or self._reads_left <= 0:
            # The rotation breaks a tie, so that clients begin at different nodes.
            node = max(members, key=lambda member: (owed[member.address], member is due))
            self._node = node
            self._reads_left = RUN_READS

        self._reads_left -= 1
        owed[due.address] += 1
        owed[node.address] -= 1
        return node

    def _members(self, endpoints: Sequence[Endpoint]) -> list[Endpoint]:
        """Return the endpoints that have a high weight, and that have answered their latest read quickly."""
        weight_min = RUN_WEIGHT_MIN * max(map(self._weight, endpoints))
        members = []
        for endpoint in endpoints:
            recent = endpoint._recent.copy()  # Another thread may clear it.
            has_answered = endpoint._unanswered_since == math.inf
            if has_answered and recent and recent[-1] <= RUN_READ_S_MAX and self._weight(endpoint) >= weight_min:
                members.append(endpoint)
        return members


class _Factors(NamedTuple):
    """The factors by which a node's spare capacity and its latency scale its weight."""

    free: float
    speed: float


_UNMEASURED: Final = _Factors(free=1.0, speed=1.0)


@dataclass(slots=True)
class _History:
    """The measurements of one endpoint that outlast its recent reads."""

    picks: int = 0
    """The value of `Endpoint.picks` at the previous update."""
    reads_at_last_pick: int = 0
    """The number of reads at all endpoints before the latest read at this one."""
    fastest_ever_s: float = math.inf
    distant_since: float = math.inf
    """The time since which the endpoint has seemed distant, or infinity if it does not."""


class _Distances:
    """Finds the distant endpoints.

    A distant endpoint gets almost no reads, so its latency is no longer measured. The finding therefore expires, and
    the endpoint regains its weight until it has been read again. The time from its last read to that expiry is:

    - `EXPIRY_S`, if the others have had more than `DISTANCE_KEPT_READS` reads since, so one slow read matters little.
    - Otherwise a growing interval (`RECHECK_SHARE`), if the endpoint was once near and may only have been slow.
    - Otherwise unlimited, because a quiet client would spend most of its reads on measuring.
    """

    def __init__(self) -> None:
        self._reads = 0
        self._histories = defaultdict[str, _History](_History)

    def update(self, endpoints: Sequence[Endpoint]) -> None:
        """Count the reads since the previous update."""
        before = self._reads
        for endpoint in endpoints:
            history = self._histories[endpoint.address]
            if endpoint.picks != history.picks:
                self._reads += max(0, endpoint.picks - history.picks)
                history.picks = endpoint.picks
                history.reads_at_last_pick = before

    def nearness(self, endpoints: Sequence[Endpoint], now: float) -> list[float]:
        """Return a factor for the weight of each endpoint, which is 1 unless it is distant."""
        # The endpoint with the lowest average latency sets the limit above which the others are distant.
        averages = []
        for endpoint in endpoints:
            if endpoint._recent:
                average_s = endpoint._weighted_seconds / endpoint._sample_weights
                averages.append((_latency(endpoint, average_s, now), endpoint.zone))
        best_s, best_zone = min(averages, default=(math.inf, ""))

        factors = []
        for endpoint in endpoints:
            ratio = SIMILAR_RATIO if endpoint.zone == best_zone else OTHER_ZONE_RATIO
            limit_s = max(ratio * best_s, best_s + DISTANCE_MIN_S)
            factors.append(self._factor(endpoint, limit_s, now))
        return factors

    def _factor(self, endpoint: Endpoint, limit_s: float, now: float) -> float:
        """Return 1, or a lower factor if even the endpoint's fastest recent read took longer than `limit_s`."""
        recent = endpoint._recent.copy()  # Another thread may add to it.
        history = self._histories[endpoint.address]
        fastest_s = min(recent, default=math.inf)
        history.fastest_ever_s = min(history.fastest_ever_s, fastest_s)
        if len(recent) < DISTANCE_READS_MIN or fastest_s <= limit_s:
            history.distant_since = math.inf
            return 1.0

        # The endpoint is distant. Once this finding is outdated, it gets its full weight, so that it is measured again.
        history.distant_since = min(history.distant_since, now)
        is_cheap_to_measure = self._reads - history.reads_at_last_pick > DISTANCE_KEPT_READS
        was_once_near = history.fastest_ever_s <= limit_s
        if is_cheap_to_measure:
            kept_s = EXPIRY_S
        elif was_once_near:
            distant_s = endpoint._asked_at - history.distant_since
            kept_s = min(max(EXPIRY_S, RECHECK_SHARE * distant_s), RECHECK_S_MAX)
        else:
            kept_s = math.inf

        is_outdated = now > endpoint._asked_at + kept_s
        return 1.0 if is_outdated else (limit_s / fastest_s) ** DISTANCE_EXPONENT


class LeastLoaded:
    """Draws two endpoints at random, and picks the one that should respond sooner, by its latency and reads in flight.

    If they are about equally fast, it prefers the one in the client's zone.
    """

    def __init__(self, rng: random.Random, zone: str) -> None:
        self._rng = rng
        self._zone = zone

    def pick(self, endpoints: Sequence[Endpoint], now: float) -> Endpoint:
        if len(endpoints) == 1:
            return endpoints[0]
        one, other = self._rng.sample(endpoints, 2)
        typical = _median_latency((one, other), now)
        wait = (one.in_flight + 1) * _latency(one, typical, now) / one.weight
        other_wait = (other.in_flight + 1) * _latency(other, typical, now) / other.weight

        if max(wait, other_wait) < SIMILAR_RATIO * min(wait, other_wait):
            is_only_other_in_zone = other.zone == self._zone and one.zone != self._zone
            return other if is_only_other_in_zone else one
        return one if wait < other_wait else other


BUILT_IN: Final = Uniform, SmoothWeighted, LeastLoaded


def _live_factors(endpoints: Sequence[Endpoint], now: float) -> dict[str, _Factors]:
    """Return the factors of each address. The median stands in for a load or a latency that is unknown."""
    typical = _median_latency(endpoints, now)
    loads = [endpoint.utilization(now) for endpoint in endpoints]
    reported = [load for load in loads if load is not None]
    typical_load = median(reported) if reported else 0.0

    factors = {}
    for endpoint, load in zip(endpoints, loads, strict=True):
        latency = _latency(endpoint, typical, now)
        # A slow node with little load is idle only because it is avoided.
        is_slow = latency > SIMILAR_RATIO * typical
        if load is None or (is_slow and load < typical_load):
            load = typical_load
        speed = (typical / latency) ** 2
        free = max(FREE_MIN, 1.0 - load)
        factors[endpoint.address] = _Factors(free, min(SPEED_MAX, speed))
    return factors


def _median_latency(endpoints: Sequence[Endpoint], now: float) -> float:
    """Return the median latency of the endpoints, or 1 second if none has been measured."""
    latencies = [endpoint.latency(now) for endpoint in endpoints]
    known = [latency for latency in latencies if latency is not None]
    return max(1e-6, median(known)) if known else 1.0


def _latency(endpoint: Endpoint, typical: float, now: float) -> float:
    """Return an endpoint's expected latency, which is at least the time for which it has left reads unanswered."""
    latency = endpoint.latency(now)
    silence = endpoint.silence(now)
    if latency is None:
        latency = typical
    if silence <= SILENCE_MIN_S:
        silence = 0.0
    return max(latency, silence, 1e-6)


def checked_weights(weights: Mapping[str, float]) -> dict[str, float]:
    """Return the weights by normalized address. Raises ValueError if an address or a weight is invalid."""
    for address, weight in weights.items():
        if not _is_weight(weight):
            raise ValueError(f"the weight of {address} is {weight!r}; it must be positive and finite")
    return {checked(address): weight for address, weight in weights.items()}


def with_weights(balancer: Balancer, weights: Mapping[str, float] | None) -> tuple[Name | Policy, dict[str, float]]:
    """Return the balancing policy and the endpoint weights from the client's arguments `balancer` and `weights`.

    Raises ValueError if both arguments contain weights.
    """
    if not isinstance(balancer, Mapping):
        return balancer, checked_weights(weights or {})
    if weights is not None:
        raise ValueError(
            'balancer= and weights= both give weights: keep weights=, and pass a name such as balancer="weighted"'
        )
    return "round_robin", checked_weights(balancer)


def _is_weight(weight: object) -> bool:
    return isinstance(weight, int | float) and 0 < weight < math.inf


def policy(balancer: Name | Policy, rng: random.Random, zone: str = "") -> Policy:
    """Return the balancing policy for the client's `balancer` argument.

    Raises ValueError if the argument is invalid.
    """
    if balancer == "round_robin":
        return SmoothWeighted(rng)
    if balancer == "random":
        return Uniform(rng)
    if balancer == "weighted":
        return WeightedByLoad(rng)
    if balancer == "least_loaded":
        return LeastLoaded(rng, zone)
    if isinstance(balancer, str) or not callable(getattr(balancer, "pick", None)):
        raise ValueError(
            f'balancer is {balancer!r}; it must be "round_robin", "random", "weighted", "least_loaded", a weight for '
            f"each endpoint, or an object with a `pick` method (see ostraka.balancing)"
        )
    return balancer
