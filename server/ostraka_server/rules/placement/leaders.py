"""Explains where the leaders of shards are. `cluster/leader_balancer.py` moves them."""

from typing import NamedTuple

from ostraka_server.rules.membership.directory import Directory, State
from ostraka_server.rules.membership.successors import Candidate, Ranking, why_unfit
from ostraka_server.rules.placement.view import SYSTEM_GROUP, GroupView, View


class Displacement(NamedTuple):
    """Why a shard has no leader in the first preferred zone."""

    why: str = ""
    is_pending: bool = False
    """Whether the shard will get a leader in a better zone without any further action."""


def displacement(view: View, group: GroupView) -> Displacement:
    """Explain where a group's leader is. The result is empty if the preference is met or does not apply."""
    if not view.directory.leader_zones or group.number == SYSTEM_GROUP:
        return Displacement()
    if group.leader is None:
        return Displacement("there is no leader", is_pending=view.has_quorum(group))

    causes: list[str] = []
    for zone in _better_zones(view, group):
        obstacle = _obstacle(view, group, zone)
        if not obstacle:
            causes.append(group.newest.leader_waits_for or f"the leader is about to move to zone {zone}")
            return Displacement("; ".join(causes), is_pending=True)
        if obstacle not in causes:
            causes.append(obstacle)
    return Displacement("; ".join(causes))


def avoided_leaders(view: View, group: GroupView) -> list[str]:
    """Describe each voter of a shard that is too slow or too distant to lead."""
    if group.number == SYSTEM_GROUP:
        return []

    nodes = view.records(group.voters)
    voters = [Candidate(node, node.contact.zone, view.live.get(node.id), group.replicas.get(node.id)) for node in nodes]
    ranking = Ranking(view.directory, voters, group.leader)
    reasons = []
    for node_id, rank in ranking.ranks.items():
        why = ranking.why_avoided(node_id)
        if node_id == group.leader and rank.is_distant:
            delay = view.suspension if view.directory.paused else group.newest.leader_waits_for
            why += f"; it still leads, because {delay}" if delay else "; the leader is about to move"
        if why:
            reasons.append(why)
    return reasons


def obstacle_to_first_zone(view: View, group: GroupView) -> str:
    """Return why a shard's leader cannot move to the first preferred zone, or "" if it can or need not."""
    zones = _better_zones(view, group)
    return _obstacle(view, group, zones[0]) if zones else ""


def active_zones(directory: Directory) -> set[str]:
    """Return the zones that have an active node, whether or not it is running."""
    return {node.contact.zone for node in directory.in_state(State.ACTIVE)} - {""}


def empty_zone(zone: str) -> str:
    """Describe a preferred zone that has lost its last node."""
    return f"the preferred zone {zone} has no active node: add one, or run `ostraka placement --prefer-leaders ZONE`"


def _better_zones(view: View, group: GroupView) -> tuple[str, ...]:
    """Return the zones that are preferred to that of the group's leader, the best one first."""
    current = "" if group.leader is None else view.nodes[group.leader].contact.zone
    return view.directory.leader_zones[: view.directory.zone_rank(current)]


def _obstacle(view: View, group: GroupView, zone: str) -> str:
    """Return what keeps a shard's leader out of a zone until a node returns or an operator acts, or ""."""
    if zone not in active_zones(view.directory):
        return empty_zone(zone)

    voters = [node for node in view.records(group.voters) if node.contact.zone == zone]
    if not voters:
        return f"no replica is in zone {zone}: put one there with `ostraka move`"

    causes = [why_unfit(node, view.live.get(node.id), group.replicas.get(node.id)) for node in voters]
    has_fit_voter = "" in causes
    if not has_fit_voter:
        return " and ".join(causes)
    return view.suspension if view.directory.paused else ""
