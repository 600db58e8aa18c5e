"""Checks placement on random views. `python -m tests.server.rules.placement.random_views N` runs N seeds."""

import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import combinations
from random import Random

from ostraka_server.rules.membership.directory import NodeId, State
from ostraka_server.rules.placement.moves import SMALL_SHARD_BYTES, Reason
from ostraka_server.rules.placement.planner import plan
from tests.server.rules.placement.model import RESERVE_BYTES, Model


def random_model(random: Random) -> tuple[Model, bool]:
    """Return a cluster with arbitrary voters, and whether its nodes must end up with nearly equal counts."""
    is_even, factor = random.random() < 0.4, random.choice([1, 3, 3, 3, 5, 7])
    if is_even:
        size = 3 * random.randint(-(-factor // 3), 4)
        zones = random.choice(["", "a" * size, "abc" * size])
    else:
        size = random.randint(2, 12)
        zones = "".join(random.choices("abcd"[: random.randint(1, 4)], k=random.choice([size, size, size // 2])))
    model = Model(size, random.randint(1, 16), zones, factor)
    nodes = [node.id for node in model.directory.nodes]
    home = random.sample(nodes, random.randint(min(factor, size), size))
    for group in model.voters:
        voters = random.choice([factor, factor, factor, random.randint(1, 7)])
        model.voters[group] = frozenset(random.sample(home, min(voters, len(home))))
        model.sizes[group] = random.choice([random.randint(1, 9000), SMALL_SHARD_BYTES + random.randint(1, 9000)])
    for node in () if is_even else model.directory.nodes:
        match random.randrange(20):
            case 0:
                model.kill(node.name)
            case 1 | 2:
                model.kill(node.name, for_long=True)
            case 3:
                model.directory = model.directory.with_nodes(replace(node, state=State.LEAVING))
            case 4:
                model.directory = model.directory.with_nodes(replace(node, drain_ms=1))
            case 5 | 6 | 7:
                model.disk_bytes[node.id] = random.randint(0, sum(model.sizes.values()))
    return model, is_even


def check(seed: int) -> Counter[str]:
    """Run placement to its end with moves that complete in random order, and return how often each reason occurred."""
    random, seen = Random(seed), Counter[str]()
    model, is_even = random_model(random)
    while due := model.due():
        model.requested = due
        for move in random.sample(due, random.randint(1, len(due))):
            before = model.voters[move.group]
            model.seal(move)
            after = model.voters[move.group]
            assert len(after - model.down) >= min(len(before - model.down), model.directory.replication_factor)
            assert 2 * len(after - model.down) > len(after), "a move has cost a quorum"
            assert after - before <= _targets(model)
            assert not move.group or all(model.free_bytes(node) >= RESERVE_BYTES for node in after - before)
            seen[Reason(move.reason).name] += 1
        assert seen.total() <= 15 * len(model.voters), "placement does not terminate"
    assert all(move.obstacle or not model.view().groups[move.group.number].leader for move in plan(model.view()))
    assert not list(_applicable_steps(model))
    if is_even:
        counts = model.replicas().values()
        assert max(counts) - min(counts) <= 1, model.replicas()
    return seen


def _targets(model: Model) -> set[NodeId]:
    return {node.id for node in model.directory.in_state(State.ACTIVE) if not node.is_drained} - model.down


def _applicable_steps(model: Model) -> Iterator[str]:
    """Try every replacement of one voter, independently of the planner, and describe those that a step calls for."""
    view, targets, factor = model.view(), _targets(model), model.directory.replication_factor
    active = {node.id for node in model.directory.in_state(State.ACTIVE)}
    counts = Counter(node for group, voters in model.voters.items() if group for node in voters)

    def pairs(voters: Iterable[NodeId]) -> int:
        return sum(a == b != "" for a, b in combinations((view.nodes[v].contact.zone for v in voters), 2))

    for group, voters in model.voters.items():
        if 2 * len(voters - model.down) <= len(voters):
            continue
        wanted = max(factor, 5) if not group and len(active) >= 5 else factor
        fitting = [
            n for n in targets - voters if not group or model.free_bytes(n) - model.sizes[group] >= RESERVE_BYTES
        ]
        if len(voters) > wanted or (len(voters) < wanted <= len(voters) + len(fitting) and len(active) >= wanted):
            yield f"group {group} can be resized"
        for source, target in ((source, target) for source in voters for target in fitting):
            gain = pairs(voters) - pairs(voters - {source} | {target})
            may_rebalance = not view.suspension and voters <= targets and len(voters) == wanted
            steps = {
                "decommission": source not in active,
                "repair": not view.suspension and source in model.observed.silent,
                "zones": may_rebalance and gain > 0,
                "space": may_rebalance and group and model.free_bytes(source) < RESERVE_BYTES,
                "balance": may_rebalance and group and gain >= 0 and counts[source] >= counts[target] + 2,
            }
            yield from (f"{step} of group {group}: {source} to {target}" for step, applies in steps.items() if applies)


def check_all(seeds: Iterable[int]) -> Counter[str]:
    """Check each seed, and return how often each reason occurred."""
    seen = Counter[str]()
    for seed in seeds:
        try:
            seen += check(seed)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    return seen


if __name__ == "__main__":
    sys.stdout.write(f"{dict(check_all(range(int(sys.argv[1]))))}\n")
