"""The plan of a seed in the protocol tier: a group, its limits and its faults."""

from dataclasses import dataclass
from random import Random

from ostraka_server.rules.paxos import PaxosConfig
from tests.simulation.faults import Fault
from tests.simulation.network import Conditions, draw_conditions
from tests.simulation.plan import Plan, draw_faults, draw_injections
from tests.simulation.protocol.disk import Loss
from tests.simulation.seeds import stream

LASTING = frozenset({Fault.LOSS, Fault.DELAY, Fault.REORDER, Fault.DUPLICATE, Fault.POWER_LOSS, Fault.SHORT_LOG})
"""The conditions that hold for the whole run. The other faults are injected at specific times."""

SUDDEN = frozenset({
    Fault.FLICKER, Fault.REPLAY, Fault.PARTITION, Fault.ASYMMETRIC, Fault.RING, Fault.RESET, Fault.CLOG,
    Fault.CRASH, Fault.SILENT_CRASH, Fault.CRASH_ALL, Fault.CRASH_AT_BOUNDARY, Fault.PAUSE, Fault.DRIFT, Fault.JUMP,
    Fault.SLOW_SYNC, Fault.TRANSFER, Fault.DECAY, Fault.LOST_STORE,
    Fault.MEMBERSHIP, Fault.LEARNER, Fault.WIPED_DISK,
})  # fmt: skip

MEMBERSHIP_SHARE = 0.4
"""The share of seeds that change membership in addition to the fault classes that they draw."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProtocolPlan(Plan):
    """A run of a group that is founded by `members` replicas."""

    config: PaxosConfig
    rough: Conditions
    """The network conditions. Only those whose class is in `lasting` apply."""
    loss: Loss
    """The effect of a crash on unsynced records, if `lasting` contains `POWER_LOSS`."""
    sync_s: tuple[float, float]
    """The minimum and maximum duration of a sync."""
    mark_entries: int
    """`decided_through` is written to the log once it has advanced by this number of slots."""
    decided_entries_max: int
    """The maximum number of entries in one `Decided`."""
    commands_per_s: float
    reads_per_s: float
    checkpoint_entries: int
    """The store is written once this number of entries has been applied since the last checkpoint."""
    apply_s: float
    """The longest delay before a replica replays its log after a restart, or enters an epoch after its seal."""

    @property
    def conditions(self) -> Conditions:
        """The network conditions that apply."""
        return self.rough.only(self.lasting)

    @property
    def crash_loss(self) -> Loss:
        """The effect of a crash on unsynced records."""
        return self.loss if Fault.POWER_LOSS in self.lasting else Loss.NONE


def draw(seed: int, always: frozenset[Fault] = frozenset()) -> ProtocolPlan:
    """Return the plan of a seed, with a random subset of the fault classes plus those in `always`."""
    random = stream(seed, "plan")
    faults = draw_faults(random, LASTING | SUDDEN, always)
    if stream(seed, "membership").random() < MEMBERSHIP_SHARE:
        faults |= {Fault.MEMBERSHIP}
    duration_s = random.uniform(20, 60)
    mean_interval_s = 0.5 * 16 ** random.random()
    return ProtocolPlan(
        seed=seed,
        members=random.choice((1, 3, 3, 3, 4, 5, 5)),
        duration_s=duration_s,
        lasting=faults & LASTING,
        injections=draw_injections(seed, faults & SUDDEN, mean_interval_s, duration_s),
        config=_config(random),
        rough=draw_conditions(random),
        loss=random.choice((Loss.TAIL, Loss.ANY)),
        sync_s=(0.0001, random.choice((0.0005, 0.005, 0.02))),
        mark_entries=random.choice((1, 10, 100, 1000)),
        decided_entries_max=random.choice((1, 8, 64)),
        commands_per_s=random.uniform(5, 15),
        reads_per_s=random.uniform(1, 8),
        checkpoint_entries=random.choice((1, 10, 100, 10_000, 10_000)),
        apply_s=random.choice((0.001, 0.02, 0.5, 5.0)),
    )


def _config(random: Random) -> PaxosConfig:
    """Draw a configuration whose limits are small enough to be reached."""
    election_timeout_s = random.uniform(0.3, 1.0)
    return PaxosConfig(
        heartbeat_s=election_timeout_s / random.uniform(2.5, 6),
        election_timeout_s=election_timeout_s,
        window_entries=random.choice((1, 4, 64)),
        window_bytes=random.choice((64, 8 << 20)),
        accept_bytes=random.choice((64, 1 << 20)),
        election_lag_entries=(lag_entries := random.choice((1, 20, 10_000))),
        election_deferral_timeouts=0 if lag_entries > 20 else 3,  # Candidates that are far behind must win too.
    )
