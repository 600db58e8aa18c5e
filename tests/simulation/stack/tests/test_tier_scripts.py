"""The workload of each tier passes under scripted faults, does its work, and is repeatable.

A script names only the paths that it forces, or that its workload takes many times. `paths.py` has the rarer ones.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import pytest

from tests.simulation.faults import Fault
from tests.simulation.stack.helpers.scripted_plans import passing_run, scripted
from tests.simulation.stack.helpers.subprocess_digest import digest_in_subprocess
from tests.simulation.stack.tiers.placement import FIRST_SPLITS_S
from tests.simulation.stack.workloads import access, contention, functions
from tests.simulation.tier import Outcome
from tests.simulation.tiers import TIERS

pytestmark = [pytest.mark.simulation, pytest.mark.deep]


@dataclass(frozen=True)
class Script:
    """The arguments of `scripted` for a tier, and the paths that the run must reach."""

    tier: str
    seconds: float
    times_s: Mapping[Fault, Iterable[float]]
    paths: tuple[str, ...]
    settings: Mapping[str, Any] = field(default_factory=dict)
    workload: int = 0
    """The position of the workload, in a tier whose seeds use several in turn."""


SPLITS = {Fault.SPLIT: (2.0, 3.0)}
CHANGES = {Fault.SPLIT: (2.0,), Fault.MEMBERSHIP: (2.5, 3.0, 3.5, 4.0, 4.5, 5.0)}
SCRIPTS = {
    "access": Script(
        "access", 18.0, SPLITS,
        (*access.REVOCATIONS, access.EXPIRY, "admitted", "event sent", "denied after a revocation",
         "denied after an expiry"),
    ),
    "contention": Script(
        "contention", 4.0, {},
        (contention.JUDGED, "contention: transfer"), {"members": 1},
    ),
    "functions": Script(
        "functions", 8.0, {Fault.REPLACED_LEADER: (3.0,)},
        tuple(f"functions: {kind}" for kind in functions.KINDS), {"operations_per_s": 30.0},
    ),
    "leases": Script(
        "leases", 8.0, SPLITS,
        ("lease revoked", "lease revoked by id", Fault.SPLIT), {"members": 1, "clients": 1, "keys": 30},
    ),
    "members with single keys": Script("members", 5.5, CHANGES, (Fault.MEMBERSHIP,)),
    "members with transactions": Script("members", 5.5, CHANGES, (Fault.MEMBERSHIP,), workload=1),
    "members with leases": Script("members", 5.5, CHANGES, (Fault.MEMBERSHIP,), workload=2),
    "placement": Script(
        "placement", 7.0, {Fault.SPLIT: FIRST_SPLITS_S, Fault.MOVE: (4.0, 5.0, 6.0)},
        (Fault.MOVE, "replica deleted"), {"members": 5, "zones": 0},
    ),
    "recipes": Script(
        "recipes", 10.0, SPLITS,
        ("semaphore released", "read lock released", "permit not free", "barrier passed", "registration updated"),
        {"members": 1},
    ),
    "watches": Script(
        "watches", 8.0, {**SPLITS, Fault.CRASH: (5.0,)},
        ("put event", "delete event", "cache synced", "consumer caught up", "transact"),
        {"operations_per_s": 12.0},
    ),
}  # fmt: skip


@cache
def outcome_of(name: str) -> Outcome:
    script = SCRIPTS[name]
    tier = TIERS[script.tier]
    return passing_run(tier, scripted(tier.draw(script.workload), script.seconds, script.times_s, **script.settings))


def digest(name: str) -> str:
    return outcome_of(name).digest


@pytest.mark.ci
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_workload_passes_and_reaches_its_paths(name: str) -> None:
    assert [path for path in SCRIPTS[name].paths if not outcome_of(name).counts[path]] == []


@pytest.mark.parametrize("name", ["access", "members with single keys", "placement", "watches"])
def test_a_run_is_the_same_in_a_process_with_another_string_hash_seed(name: str) -> None:
    assert digest_in_subprocess(__name__, name, "4711") == digest(name)
