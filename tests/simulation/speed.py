"""Measures how much faster than real time the tiers run. Run it with `python -m tests.simulation.speed`.

The protocol tier runs three replicas with 10 commands/s and all network faults. The stack tier runs five nodes with 20
operations/s from SDK clients and no faults. Both are measured in CPU time on one core.
"""

import sys
from collections.abc import Callable
from dataclasses import replace
from time import process_time

from tests.simulation.faults import Fault
from tests.simulation.plan import draw_injections
from tests.simulation.protocol.tier import ProtocolTier
from tests.simulation.stack.tiers.plan import USUAL_PAXOS
from tests.simulation.stack.tiers.stack import StackTier
from tests.simulation.tier import Outcome

SECONDS = 60.0
LASTING = frozenset({Fault.LOSS, Fault.DELAY, Fault.REORDER, Fault.DUPLICATE})
TIMED_FAULTS = (Fault.REPLAY, Fault.PARTITION, Fault.ASYMMETRIC, Fault.RING, Fault.CLOG)
INJECTION_INTERVAL_S = 2.0


def protocol() -> Outcome:
    """Run the reference load of the protocol tier."""
    tier = ProtocolTier()
    injections = draw_injections(0, TIMED_FAULTS, INJECTION_INTERVAL_S, SECONDS)
    plan = replace(
        tier.draw(0), members=3, duration_s=SECONDS, lasting=LASTING, injections=injections, commands_per_s=10.0
    )
    return tier.run(plan)


def stack() -> Outcome:
    """Run the reference load of the stack tier."""
    tier = StackTier()
    plan = replace(
        tier.draw(0),
        members=5,
        duration_s=SECONDS,
        lasting=frozenset(),
        injections=(),
        paxos=USUAL_PAXOS,
        operations_per_s=20.0,
        clients=4,
        keys=50,
    )
    return tier.run(plan)


def measure(name: str, run: Callable[[], Outcome]) -> None:
    """Run a reference load and print its speed."""
    begin = process_time()
    outcome = run()
    took = process_time() - begin
    assert outcome.failure is None, outcome.failure.detail
    seconds = outcome.simulated_s
    sys.stdout.write(
        f"{name}: {seconds:.0f} s simulated in {took:.2f} s of CPU time, {seconds / took:.0f} times real time, "
        f"{outcome.events / seconds:.0f} events/s\n"
    )


if __name__ == "__main__":
    measure("protocol", protocol)
    measure("stack", stack)
