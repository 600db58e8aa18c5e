"""The policies that share reads among nodes.

Nothing here awaits or reads a clock, and the source of randomness comes in. Whoever asks offers the endpoints worth
asking, without those ejected, and a policy picks one.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final, Literal, TypeAlias

from ostraka._routing.endpoints import checked
from ostraka.balancing import Endpoint, Policy

Name: TypeAlias = Literal["round_robin", "random", "weighted", "least_loaded"]
Balancer: TypeAlias = Name | Mapping[str, float] | Policy
"""What a user says: the name of a policy, a weight per endpoint ("host:port"), or a policy."""

DEFAULT_WEIGHT: Final = 1.0
"""Of an endpoint that has been given none, such as one learned from the cluster."""
UPDATE_S: Final = 0.2
"""Weights follow latency and load this often."""
SPEED_MIN: Final = 1 / 400
"""Of the usual weight: what an endpoint keeps that is twenty times as slow as usual, or slower. So it is still
tried."""
SPEED_MAX: Final = 2.0
FREE_MIN: Final = 0.05
"""What a full endpoint counts as having left."""
SILENCE_MIN_S: Final = 0.1
"""Silence says nothing before: the client itself may have been busy."""
ALIKE: Final = 1.5
"""Endpoints differ where one is to be waited for so many times as long."""


class Uniform:
    """Any of them, each as likely as its weight says."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def pick(self, endpoints: Sequence[Endpoint], now: float) -> Endpoint:
        return self._rng.choices(endpoints, [each.weight for each in endpoints])[0]


class SmoothWeighted:
    """In turn, each as often as its weight says: smooth weighted round robin, as in nginx.

    At every pick each candidate is credited its weight; the one with the most credit is picked and pays what all were
    credited. Shares are met within two picks at any time, and the picks of a heavy endpoint are spread out (a b a c a,
    not a a a b c). One that is no candidate for a while neither gains nor pays, so that it is not flooded afterwards.
    Equal weights make it plain round robin.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._credit: dict[str, float] = {}

    def pick(self, endpoints: Sequence[Endpoint], now: float) -> Endpoint:
        credit, paid = self._credit, 0.0
        picked, most = endpoints[0], -math.inf
        for endpoint in endpoints:
            weight, address = self.weight(endpoint), endpoint.address
            if address not in credit:  # a start of its own, lest all clients begin with the same endpoint
                credit[address] = self._rng.uniform(0.0, weight)
            credit[address] = owned = credit[address] + weight
            paid += weight
            if owned > most:
                picked, most = endpoint, owned
        credit[picked.address] -= paid
        return picked

    def weight(self, endpoint: Endpoint) -> float:
        """What it is credited with every pick."""
        return endpoint.weight


class WeightedByLoad(SmoothWeighted):
    """As `SmoothWeighted`, by weights that follow what is seen of the endpoints: the user's weight x what the node has
    left of its capacity, as it reports x (usual latency / its latency) squared.

    gRPC's own `weighted_round_robin` (gRFC A58) divides a node's rate by its utilisation instead. That supposes that
    the node is busy with what it is sent by the balancer. A leader is busy with writes, too, which go nowhere else: its
    share of the reads would fall without end, and stay low after the writes are over."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._weights: dict[str, float] = {}
        self._updated_at = -math.inf

    def pick(self, endpoints: Sequence[Endpoint], now: float) -> Endpoint:
        if now >= self._updated_at + UPDATE_S:
            self._weights |= _live_weights(endpoints, now)
            self._updated_at = now
        return super().pick(endpoints, now)

    def weight(self, endpoint: Endpoint) -> float:
        return self._weights.get(endpoint.address, endpoint.weight)


class LeastLoaded:
    """The better of two, drawn by chance: that which will answer sooner, by its latency and what it has to do before.
    Of two that are alike, the one in the client's zone."""

    def __init__(self, rng: random.Random, zone: str) -> None:
        self._rng = rng
        self._zone = zone

    def pick(self, endpoints: Sequence[Endpoint], now: float) -> Endpoint:
        if len(endpoints) == 1:
            return endpoints[0]
        one, other = self._rng.sample(endpoints, 2)
        usual = _usual_latency((one, other), now)
        wait, other_wait = ((each.in_flight + 1) * _latency(each, usual, now) / each.weight for each in (one, other))
        if max(wait, other_wait) < ALIKE * min(wait, other_wait):
            return other if other.zone == self._zone != one.zone else one
        return one if wait < other_wait else other


def _live_weights(endpoints: Sequence[Endpoint], now: float) -> dict[str, float]:
    usual = _usual_latency(endpoints, now)
    told = [load for each in endpoints if (load := each.utilization(now)) is not None]
    usual_load = median(told) if told else 0.0
    weights = {}
    for each in endpoints:
        latency, load = _latency(each, usual, now), each.utilization(now)
        if load is None or (load < usual_load and latency > ALIKE * usual):  # it is idle because it is avoided
            load = usual_load
        speed, free = (usual / latency) ** 2, max(FREE_MIN, 1.0 - load)
        weights[each.address] = each.weight * free * min(SPEED_MAX, max(SPEED_MIN, speed))
    return weights


def _usual_latency(endpoints: Sequence[Endpoint], now: float) -> float:
    """What is usual among them; a second where nothing is known of any."""
    known = [latency for each in endpoints if (latency := each.latency(now)) is not None]
    return max(1e-6, median(known)) if known else 1.0


def _latency(endpoint: Endpoint, usual: float, now: float) -> float:
    """What is to be expected of it. One that is silent is at least as slow as its silence is long."""
    latency, silence = endpoint.latency(now), endpoint.silence(now)
    return max(usual if latency is None else latency, silence if silence > SILENCE_MIN_S else 0.0, 1e-6)


def checked_weights(weights: Mapping[str, float]) -> dict[str, float]:
    """By address, as `checked` writes it. ValueError where one makes no sense."""
    for address, weight in weights.items():
        if not _is_weight(weight):
            raise ValueError(f"the weight of {address} is {weight!r}; it must be positive and finite")
    return {checked(address): weight for address, weight in weights.items()}


def with_weights(balancer: Balancer, weights: Mapping[str, float] | None) -> tuple[Name | Policy, dict[str, float]]:
    """The policy, and the weights by address: a user may give them in its place. ValueError for both."""
    if not isinstance(balancer, Mapping):
        return balancer, checked_weights(weights or {})
    if weights is not None:
        raise ValueError('balancer and weights both give weights: name a policy, such as balancer="weighted"')
    return "round_robin", checked_weights(balancer)


def _is_weight(weight: object) -> bool:
    return isinstance(weight, int | float) and 0 < weight < math.inf


def policy(balancer: Name | Policy, rng: random.Random, zone: str = "") -> Policy:
    """The policy that a user asked for. ValueError where there is none of that name."""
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
            f'balancer is {balancer!r}; it is "round_robin", "random", "weighted", "least_loaded", a weight for each '
            f"endpoint, or an object with a method `pick` (see ostraka.balancing)"
        )
    return balancer
