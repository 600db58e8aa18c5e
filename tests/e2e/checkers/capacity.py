"""Decides whether a cluster has the same capacity as a control cluster on the same machine.

Both clusters are saturated, because a lighter load is served in full even after a loss of capacity. They run at the
same time, so that they get equal shares of the CPU and the disk, however the machine's speed varies. Alternating rounds
are much noisier: each round meets other stalls of the disk, and a cluster flushes during the rounds of the other.
"""

import asyncio
from typing import NamedTuple

from tests.e2e.workloads.flood import Offer, Outcome, saturate

SHARE_MIN = 0.85
"""The lowest acceptable share of the control cluster's capacity. It is about halfway to the loss of a third."""


class Capacities(NamedTuple):
    """The outcomes of two clusters that were saturated at the same time."""

    tested: Outcome
    control: Outcome

    @property
    def share(self) -> float:
        """The capacity of the tested cluster, relative to that of the control cluster."""
        return self.tested.done_per_s / self.control.done_per_s

    @property
    def shows_loss(self) -> bool:
        """Whether the tested cluster is slower than noise can explain."""
        return self.share < SHARE_MIN


async def compare_capacities(tested: str, control: str, offer: Offer, seconds: float) -> Capacities:
    """Saturate the leaders at two endpoints for `seconds`, with frames of the offer's size."""
    outcomes = await asyncio.gather(saturate(tested, offer, seconds), saturate(control, offer, seconds))
    return Capacities(*outcomes)
