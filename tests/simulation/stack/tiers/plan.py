"""The plan that a seed generates in the `stack` tiers: the nodes and their settings, the clients, and the faults."""

from dataclasses import dataclass, replace
from random import Random

from ostraka_server.base.config import Limits, Log, Paxos, Placement, Store
from tests.simulation.faults import Fault
from tests.simulation.network import Conditions, draw_conditions
from tests.simulation.plan import Plan, draw_faults, draw_injections
from tests.simulation.seeds import stream
from tests.simulation.stack.simulator.sites import Distance

KiB = 1024

LASTING = frozenset({
    Fault.LOSS, Fault.DELAY, Fault.REORDER, Fault.DUPLICATE, Fault.BANDWIDTH, Fault.POWER_LOSS, Fault.SHORT_LOG,
    Fault.TINY_LIMITS, Fault.SLUGGISH, Fault.BARE_QUORUM,
})  # fmt: skip
"""The conditions that hold for the whole run. All other faults are injected at points in time."""

SUDDEN = frozenset({
    Fault.REPLAY, Fault.PARTITION, Fault.ASYMMETRIC, Fault.RING, Fault.RESET, Fault.FLICKER, Fault.CLOG,
    Fault.CRASH, Fault.SILENT_CRASH, Fault.CRASH_ALL, Fault.CRASH_AT_BOUNDARY, Fault.PAUSE, Fault.SLOW_NODE,
    Fault.DECAY, Fault.STORE_DECAY, Fault.STRAY_WRITE, Fault.TRUNCATION, Fault.TORN_WRITE, Fault.IO_ERROR,
    Fault.DISK_FULL, Fault.SLOW_SYNC, Fault.WIPED_DISK, Fault.STALE_DISK, Fault.JUMP, Fault.DRIFT,
    Fault.STROBE, Fault.SUSPEND, Fault.TRANSFER, Fault.LOST_STORE, Fault.CLIENT_CRASH, Fault.OVERLOAD,
    Fault.SLOW_READER, Fault.MALFORMED, Fault.OLDER_RELEASE,
})  # fmt: skip

USUAL_LOG = Log(segment_bytes=512 * KiB)
USUAL_LIMITS = Limits(value_bytes_max=8 * KiB, request_bytes_max=32 * KiB, range_response_bytes_max=32 * KiB)
USUAL_STORE = Store(flush_interval_ms=3000)
"""The default flush interval is too long for a simulated run."""
USUAL_PAXOS = Paxos(window_bytes=48 * KiB)


@dataclass(frozen=True, slots=True, kw_only=True)
class StackPlan(Plan):
    """The plan of one run of a cluster with `members` nodes."""

    paxos: Paxos
    rough: Conditions
    """The network's conditions. Only those that `lasting` includes apply."""
    slow_bytes_per_s: float
    """The bandwidth of each direction of a connection, if `lasting` has `BANDWIDTH`."""
    sluggish_s: float
    """The mean CPU time of an event in every process, if `lasting` has `SLUGGISH`.

    Events are then handled in a different order than they arrived in.
    """
    tiny: Limits
    short: Log
    hasty: Store
    operations_per_s: float
    clients: int
    keys: int
    usual: Limits = USUAL_LIMITS
    """The limits of the nodes unless `lasting` has `TINY_LIMITS`."""
    placement: Placement | None = None
    """The nodes' placement settings. By default, every founder is a voter of every shard."""
    conditions_from_s: float = 0.0
    """The time before which the lasting conditions of the network and the processes do not hold."""
    zones: int = 0
    """The number of zones to which the nodes are assigned in turn."""
    distance: Distance | None = None
    """The link between any two nodes or clients. Unlike a fault, it is not healed."""
    has_old_sdks: bool = False
    """Whether every second client sends reads to any node, as the SDKs of earlier releases do."""
    has_access_control: bool = False
    """Whether access control is on, with the lowest `access.stale_ms_max`. All clients then act as an admin."""
    crashes_at: str | None = None
    """The crash point at which the first process to reach it crashes. See `scenarios/crash_sweep.py`."""

    @property
    def conditions(self) -> Conditions:
        """The network conditions that apply to every message."""
        return self.rough.only(self.lasting)

    @property
    def limits(self) -> Limits:
        """The limits of every node."""
        return self.tiny if Fault.TINY_LIMITS in self.lasting else self.usual

    @property
    def log(self) -> Log:
        """The log settings of every node."""
        return self.short if Fault.SHORT_LOG in self.lasting else USUAL_LOG

    @property
    def store(self) -> Store:
        """The store settings of every node."""
        return self.hasty if Fault.SHORT_LOG in self.lasting else USUAL_STORE


def draw(seed: int, always: frozenset[Fault] = frozenset()) -> StackPlan:
    """Return the plan of a seed, which has a random subset of the fault classes and those in `always`."""
    random = stream(seed, "plan")
    faults = draw_faults(random, LASTING | SUDDEN, always)
    if Fault.LOST_STORE in faults:  # Otherwise the store would be rebuilt from the log, without a snapshot.
        faults |= {Fault.SHORT_LOG}
    duration_s = random.uniform(10, 25)
    mean_interval_s = 1.0 * 8 ** random.random()
    election_timeout_ms = random.randint(400, 1000)
    return StackPlan(
        seed=seed,
        members=random.choice((1, 3, 3, 3, 5)),
        duration_s=duration_s,
        lasting=faults & LASTING,
        injections=draw_injections(seed, faults & SUDDEN, mean_interval_s, duration_s),
        paxos=Paxos(
            election_timeout_ms=election_timeout_ms,
            heartbeat_ms=election_timeout_ms // random.randint(3, 6),
            window_entries=random.choice((1, 4, 64)),
            window_bytes=48 * KiB,
        ),
        rough=draw_conditions(random),
        slow_bytes_per_s=random.choice((2_000, 20_000, 200_000)),
        sluggish_s=random.choice((0.0001, 0.001)),
        tiny=_tiny(random),
        short=Log(
            segment_bytes=random.choice((192, 256)) * KiB,
            retain_entries=random.choice((10, 40)),
            retain_bytes=random.choice((8, 64)) * KiB,
        ),
        hasty=Store(
            flush_interval_ms=random.choice((20, 100, 500)), unflushed_entries_max=random.choice((8, 64)), cache_bytes=0
        ),
        operations_per_s=random.uniform(10, 30),
        clients=random.choice((1, 2, 4)),
        keys=random.choice((2, 8, 30)),
    )


def with_access_control(plan: StackPlan) -> StackPlan:
    """Turn access control on in half of the plans, except in those that begin with a release that lacks it."""
    is_on = plan.random("access control").random() < 0.5 and Fault.OLDER_RELEASE not in plan.faults
    return replace(plan, has_access_control=is_on)


def _tiny(random: Random) -> Limits:
    """Return limits that an ordinary load reaches."""
    return replace(
        USUAL_LIMITS,
        key_bytes_max=64,
        value_bytes_max=KiB // 2,
        request_bytes_max=4 * KiB,
        range_response_bytes_max=random.choice((1, 2)) * KiB,
        calls_in_flight_max=random.choice((2, 8)),
        calls_per_stream_max=random.choice((1, 4)),
        streams_max=random.choice((8, 20)),
        unsent_bytes_per_stream_max=random.choice((1, 4, 100)) * KiB,
        unsent_bytes_max=random.choice((2, 100)) * KiB,
        wait_ms_max=random.choice((20, 200)),
        timeout_ms_max=6000,
        connection_age_ms=random.choice((1000, 5000)),
        connection_age_grace_ms=6500,
    )
