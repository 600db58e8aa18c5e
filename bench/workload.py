"""The parameters of a load."""

import dataclasses
from dataclasses import dataclass
from typing import Literal

type Operation = Literal["put", "get", "delete", "range"]
OPERATIONS: tuple[Operation, ...] = ("put", "get", "delete", "range")


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A mix of operations on random keys, for a fixed time."""

    mix: dict[Operation, float]  # The positive relative weight of each operation.
    callers: int = 100  # The maximum number of requests in flight.
    processes: int = 1  # The callers are divided among this many processes.
    rate_per_s: float = 0.0  # The request rate of an open loop, or 0 for a closed loop.
    arrivals: Literal["poisson", "fixed"] = "poisson"  # The schedule of an open loop.
    seconds: float = 10.0  # The measured time. Requests that are scheduled within it count.
    warm_up_seconds: float = 1.0  # The unmeasured load before the measured time.
    timeout_s: float = 5.0  # The timeout of each request.
    balancer: str = "weighted"  # An SDK balancer, or "leader" to read from the first shard's leader.
    value_bytes: tuple[int, int] = (128, 128)  # The inclusive bounds of a uniform distribution.
    keys: int = 10_000
    zipfian: float = 0.0  # The exponent of key popularity, or 0 for a uniform distribution.
    range_keys: int = 100  # The number of keys that a range reads.
    seed: int = 0
    ca: str = ""  # The file with the nodes' CA certificate, or empty to connect without TLS.

    def share(self, process: int) -> Workload:
        """Return the share of the workload that one process runs. Processes are numbered from 0."""
        callers = (self.callers + process) // self.processes
        return dataclasses.replace(self, callers=callers, rate_per_s=self.rate_per_s / self.processes)

    @property
    def reads(self) -> bool:
        """Whether the mix contains reads, which need the keys to exist."""
        return not {"get", "range"}.isdisjoint(self.mix)

    def describe(self) -> str:
        """Describe the workload on one line."""
        total = sum(self.mix.values())
        mix = ", ".join(f"{operation} {100 * weight / total:.3g} %" for operation, weight in self.mix.items())
        loop = f"{self.rate_per_s:,g} calls/s ({self.arrivals})" if self.rate_per_s else "closed loop"
        least, most = self.value_bytes
        size = f"{least:,}" if least == most else f"{least:,}-{most:,}"
        popularity = f"zipfian {self.zipfian:g}" if self.zipfian else "uniform"
        processes = f" in {self.processes} processes" if self.processes > 1 else ""
        return (
            f"{mix}; {loop}, {self.callers:,} callers{processes}; {self.keys:,} keys, {popularity}; {size}-byte values"
        )
