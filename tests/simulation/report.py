"""The report of a failed run: the violation, the preceding events, and the command to reproduce it."""

from tests.simulation.plan import Plan
from tests.simulation.subject import Subject
from tests.simulation.tier import Outcome

INJECTIONS_MAX = 20
"""The report lists only the last N injections."""


def describe(outcome: Outcome, subject: Subject) -> str:
    """Return a multi-line report of a failed run."""
    assert outcome.failure is not None
    failure = outcome.failure
    return (
        f"last events of seed {outcome.plan.seed}:\n{''.join(failure.last_events)}"
        f"VIOLATION of {failure.invariant} after {outcome.simulated_s:.3f} s: {failure.detail}\n"
        f"{describe_plan(outcome.plan)}"
        f"again: {subject.command(outcome.plan)}"
    )


def describe_plan(plan: Plan) -> str:
    """Return a multi-line description of the lasting conditions and the timed faults."""
    lasting = ", ".join(sorted(plan.lasting)) or "none"
    lines = [f"{plan.members} members; conditions: {lasting}; faults: {len(plan.injections)}"]
    if len(plan.injections) > INJECTIONS_MAX:
        lines.append(f"  ... and {len(plan.injections) - INJECTIONS_MAX} before")
    last = plan.injections[-INJECTIONS_MAX:]
    lines += [f"  {injection.number:>3}  {injection.at_s:8.3f} s  {injection.fault}" for injection in last]
    return "".join(f"{line}\n" for line in lines)
